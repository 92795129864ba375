"""The user's own queue tables: claim rows from them, and settle rows in them, whatever their columns.

`table_queue` describes a subscription's table, `candidates` finds and locks due rows, and `settle` writes how attempts
ended. `lease`, `row_lock`, `advisory_lock` and `sqlite_advisory_lock` are the ways to hold a row.
`dead_rows` lists, replays and purges the rows that were given up.
"""
