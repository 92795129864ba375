"""The state that the parts of a running worker share."""
