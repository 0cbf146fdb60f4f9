"""Writes the application's messages and inbox records, on the library's connections or the application's."""
