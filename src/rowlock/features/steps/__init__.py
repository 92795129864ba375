"""Steps: let a job go on where it stopped, and wait for a time, a signal or its children without a slot."""
