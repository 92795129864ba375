"""Debounce: calls with the same key become one run, with the last arguments."""
