"""Lets `App.testing` read queue tables and skip their delays."""
