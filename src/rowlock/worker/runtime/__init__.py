"""Helpers for processes, threads and the event loop. They know nothing about jobs."""
