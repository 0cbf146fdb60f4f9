"""The tables that belong to the library and not to a queue: those of pauses, limits and inboxes.

`pauses`, `limits` and `inbox` declare them. `access` runs the operations of `pause_store` and `limit_rows` on a
broker's connections.
"""
