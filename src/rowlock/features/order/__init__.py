"""Ordered locks: release a job whose predecessor has ended without a claim. See `store/jobs/ordering.py`."""
