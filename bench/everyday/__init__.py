"""Ordinary programs: plain `def` jobs, a few slots, and each library's own worker command and default logging."""
