"""Follow-ups: tell the other features about jobs that have ended without a settlement, or by a cancel."""
