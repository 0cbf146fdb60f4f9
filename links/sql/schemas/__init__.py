"""Read, validate and remember the schemas of tables.

`schema_cache.SchemaCache` decides when a schema is read again.
"""
