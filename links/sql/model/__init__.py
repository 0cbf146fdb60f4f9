"""Defines what is the same in every dialect, such as sessions, schemas and common SQL. Nothing here uses trio.

* `bad_rows.isolate` finds the row that has made a batch fail.
* `lock_waits.LockWaits` decides how long a trigger or a dead-letter move waits for a lock.
"""
