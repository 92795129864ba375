"""What a transaction that stays open does to the rate of a queue."""
