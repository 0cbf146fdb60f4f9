"""Decides what happens to a message, and defines the outcomes, policies and other values that this takes.

A handler receives a `Delivery` and returns `Ack`, `Retry`, `RetryAfter`, `Drop` or `DeadLetter`. A `Policy` sets the
retry limit, the dead-letter destination and the response to exceptions. A `Ledger` counts what happened.

This package does no I/O, reads no clock and does not import trio.
"""

from settlement.backoff import Backoff
from settlement.breaker import Breaker
from settlement.delays import Copies, Hold, Native, Scheduled, Stored
from settlement.delivery import Delivery, Destination, OutgoingMessage
from settlement.failures import FailureRecord
from settlement.ledger import Balance, CopiesLost, CopiesOwed, CopiesPublished, Ended, FinalStatus, Ledger, Took
from settlement.outcomes import Ack, DeadLetter, Drop, Duration, Outcome, Retry, RetryAfter
from settlement.plans import Plan, Publish, Wait
from settlement.policy import FailFast, Policy

__all__ = [
    "Ack",
    "Backoff",
    "Balance",
    "Breaker",
    "Copies",
    "CopiesLost",
    "CopiesOwed",
    "CopiesPublished",
    "DeadLetter",
    "Delivery",
    "Destination",
    "Drop",
    "Duration",
    "Ended",
    "FailFast",
    "FailureRecord",
    "FinalStatus",
    "Hold",
    "Ledger",
    "Native",
    "Outcome",
    "OutgoingMessage",
    "Plan",
    "Policy",
    "Publish",
    "Retry",
    "RetryAfter",
    "Scheduled",
    "Stored",
    "Took",
    "Wait",
]
