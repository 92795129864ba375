"""Expiry: cancel the jobs that are still pending at their `expires_at`."""
