"""Sessions, schemas, the SQL that all dialects share, and time limits. Nothing here sets policy or uses trio.

* `bad_rows.isolate` finds the row that has made a batch fail.
* `lock_waits.LockWaits` decides how long a trigger or a dead-letter move waits for a lock.
"""
