"""Queue tables: subscriptions that consume the rows of an application's own tables.

`model` has the declarations, `sql` claims and settles rows, and `lock_sessions` manages the connections that hold row
locks and advisory locks. `worker` puts them together for one subscription, and `feature` connects that to the core.
"""
