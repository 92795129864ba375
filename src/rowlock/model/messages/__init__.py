"""The logger, and text that is safe to log or to store."""
