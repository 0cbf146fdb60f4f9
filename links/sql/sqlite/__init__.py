"""Queue tables in a SQLite file."""
