"""The scenarios, by subject. Unless a docstring says otherwise, an item is a job and the size is their number."""
