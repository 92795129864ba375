"""A declared job, its options and its calls."""
