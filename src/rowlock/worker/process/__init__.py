"""The life cycle of a worker process: startup, signals, HTTP, exit."""
