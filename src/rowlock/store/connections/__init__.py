"""Opens, lends, checks and replaces connections: Rowlock's own, and those of callers."""
