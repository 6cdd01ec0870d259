"""A service's own database, in SQL or in Redis."""
