"""PostgreSQL with the Citus extension. Only the differences are here."""
