"""A shop that writes invoices in the background. README.md says how to run it."""
