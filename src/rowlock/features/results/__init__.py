"""Results: store what a handler returns, and let callers wait for it."""
