"""Read, validate and remember the schemas of tables."""
