"""Ordered locks: release a job whose predecessor has ended without a claim. `store/jobs/turns.py` keeps the order."""
