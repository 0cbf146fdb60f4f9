"""Decides whether a subscription may start its next call.

* `throttle` holds the answer for a pause, a breaker and a handler's own `rate`. `pauses` follows an operator's pauses,
  and `breaker` reports calls to a circuit breaker.
* `limits` holds the answer for the limits that all workers share. `share` is a job's part of one limit, and
  `share_keeper` renews it.
* `isolation` lets a message run alone if it may be what kills the process.

All of these outlive link sessions. The backlogs of `actors.delivery` obey them.
"""
