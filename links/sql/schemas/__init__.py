"""Finds out what schema a table has, and whether that suits the table's use.

`schema_cache.SchemaCache` decides when a schema is read again.
"""
