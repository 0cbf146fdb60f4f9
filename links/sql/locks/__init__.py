"""Consumes a table with the strategies that claim a row by holding a row lock or an advisory lock on it.

`link` runs in trio, and the `claims` may run in a thread.

`progress.after_failure` decides what follows a failed settlement.
"""
