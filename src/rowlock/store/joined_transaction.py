"""The marks on a connection whose open transaction Rowlock joins."""

JOINED = "rowlock_transaction"
"""The `Connection.info` key that makes `Database.transaction` join the open transaction."""
WHOLE = "whole"
"""The `Connection.info[JOINED]` value that means settlements must commit atomically with a handler's writes."""
