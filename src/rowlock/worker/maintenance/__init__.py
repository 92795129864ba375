"""The core's background services, other than claiming and settling."""
