"""The row lock and advisory lock strategies. `link` runs in trio, and the `claims` may run in a thread.

`progress.after_failure` decides what follows a failed settlement.
"""
