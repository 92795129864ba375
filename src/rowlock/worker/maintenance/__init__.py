"""The engine's background services, other than claiming and settling."""
