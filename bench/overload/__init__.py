"""Workers on a server that answers only a few requests a second."""
