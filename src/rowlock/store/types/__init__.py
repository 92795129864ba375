"""Values that store functions and dialects take and return."""
