"""Declares tables and the roles of their columns, without I/O."""
