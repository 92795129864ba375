"""Retention: delete or archive old rows, in Rowlock's tables and in the application's."""
