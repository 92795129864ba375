"""General helpers, such as durations, validation and introspection."""
