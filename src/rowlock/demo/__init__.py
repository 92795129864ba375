"""`rowlock demo`: a newsroom on one SQLite file, with two workers, one of which is killed."""

from rowlock.demo.runner import OWN, show, show_dashboard

__all__ = ["OWN", "show", "show_dashboard"]
