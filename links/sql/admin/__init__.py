"""Lets an operator inspect and maintain the tables of a broker."""
