"""Follows the databases of a Django project, in production and during its tests."""
