"""One Django migration for each of Rowlock's own migrations."""
