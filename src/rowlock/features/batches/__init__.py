"""Batches: enqueue a callback when all jobs of a set have ended."""
