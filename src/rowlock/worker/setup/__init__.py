"""How a worker finds, reads and checks its application before it starts."""
