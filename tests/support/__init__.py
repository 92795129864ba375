"""Test helpers: servers, databases, waiting, races and worker processes."""
