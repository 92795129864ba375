"""Expiry: cancel the jobs that are still pending at their `expires_at`, which is also a workflow's deadline."""
