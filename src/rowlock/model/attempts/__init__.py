"""The rules of one attempt: its context, its outcome and its settlement."""
