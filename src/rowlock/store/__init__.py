"""The core's SQL: plain sync functions that take a SQLAlchemy `Connection`."""
