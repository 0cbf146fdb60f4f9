"""The ledger: counters that account for every delivery and every retry copy of a subscription.

Each delivery ends in exactly one final status, so two equations hold::

    received = acked + retried + delayed + dropped + dead-lettered
               + cancelled + refused + superseded + released + unsettled + unknown + in flight
    owed = published + lost + waiting

No term is derived from the others. Arrivals and final statuses are recorded separately, and *in flight* and *waiting*
count the objects that actually exist. A delivery that the runtime loses track of therefore shows up as an imbalance.
"""

from enum import Enum
from operator import attrgetter

import attrs


class FinalStatus(Enum):
    """How a delivery ended.

    Attributes:
        ACKED: The message was handled and removed from the queue.
        RETRIED: The message was requeued or republished without a delay.
        DELAYED: The message will be delivered again after a delay.
        DROPPED: The message was removed by `Drop`, or at the retry limit without a dead-letter destination.
        DEAD_LETTERED: The message was moved to the dead-letter destination.
        CANCELLED: The message was cancelled, deleted or replaced while this worker had it, and will not return.
        REFUSED: The message was settled on arrival (at most once), so its outcome, if it had one, had no effect.
        SUPERSEDED: The lease was lost or the broker took the delivery back. Another consumer may have the message.
        RELEASED: The delivery only waited for the handler, and was handed back, as in a shutdown or a pause.
        UNSETTLED: The delivery was not settled, so the broker will redeliver the message.
        UNKNOWN: A settlement was sent but not confirmed, so the broker may redeliver the message.
    """

    ACKED = "acked"
    RETRIED = "retried"
    DELAYED = "delayed"
    DROPPED = "dropped"
    DEAD_LETTERED = "dead-lettered"
    CANCELLED = "cancelled"
    REFUSED = "refused"
    SUPERSEDED = "superseded"
    RELEASED = "released"
    UNSETTLED = "unsettled"
    UNKNOWN = "unknown"


@attrs.frozen
class Took:
    """A ledger entry for deliveries that were received from the link.

    Attributes:
        count: The number of deliveries, at least 1.
    """

    count: int


@attrs.frozen
class Ended:
    """A ledger entry for deliveries that reached a final status.

    Attributes:
        line: The final status.
        count: The number of deliveries, at least 1.
    """

    line: FinalStatus
    count: int = 1


@attrs.frozen
class CopiesOwed:
    """A ledger entry for copies that must be published, because their originals may already be removed.

    Attributes:
        count: The number of copies, at least 1.
    """

    count: int = 1


@attrs.frozen
class CopiesPublished:
    """A ledger entry for copies that the broker has confirmed.

    Attributes:
        count: The number of copies, at least 1.
    """

    count: int = 1


@attrs.frozen
class CopiesLost:
    """A ledger entry for messages that were lost, because the close timeout expired before their copies were confirmed.

    Attributes:
        count: The number of copies, at least 1.
    """

    count: int = 1


_FIELDS = {status: status.name.lower() for status in FinalStatus}

type Entry = Took | Ended | CopiesOwed | CopiesPublished | CopiesLost


@attrs.frozen
class Balance:
    """One equation of the ledger. `str(balance)` formats it for a log.

    Attributes:
        name: The name of the total, `received` or `owed`.
        left: The total.
        right: The `(name, count)` pairs that should add up to the total.
    """

    name: str
    left: int
    right: tuple[tuple[str, int], ...]

    @property
    def difference(self) -> int:
        """The total minus the sum of the terms. It is 0 if balanced, and positive if items are unaccounted for."""
        return self.left - sum(count for _, count in self.right)

    def __str__(self) -> str:
        terms = " + ".join(f"{count} {name}" for name, count in self.right)
        total = sum(count for _, count in self.right)
        mismatch = "" if self.difference == 0 else f"  (does not balance: {self.left} ≠ {total})"
        return f"{self.left} {self.name} = {terms}{mismatch}"


@attrs.define
class Ledger:
    """Counters that account for every delivery and every retry copy of one subscription.

    `Runtime.ledger` returns a snapshot. A message that is delivered three times counts as three deliveries.
    `received` equals the sum of the counters from `acked` to `in_flight`.

    Attributes:
        received: Deliveries received from the link.
        acked: Deliveries acknowledged after `Ack()` or None.
        retried: Deliveries requeued or republished without a delay.
        delayed: Deliveries postponed by `RetryAfter`.
        dropped: Deliveries removed by `Drop`, or at the retry limit without a dead-letter destination.
        dead_lettered: Deliveries moved to the dead-letter destination.
        cancelled: Deliveries whose messages were cancelled, deleted or replaced meanwhile, and will not return.
        refused: At-most-once deliveries whose outcome, if they had one, had no effect.
        superseded: Deliveries whose lease was lost, or that the broker took back.
        released: Deliveries that only waited for the handler, and were handed back, as in a shutdown or a pause.
        unsettled: Other deliveries that ended without a settlement. The broker will redeliver them.
        unknown: Deliveries whose settlement was sent but not confirmed. The broker may redeliver them.
        in_flight: Deliveries without a final status when the snapshot was taken.
        owed: Copies that had to be published after their originals were settled, with `Copies()` or at most once.
        published: Copies that the broker has confirmed.
        lost: Copies that were still unconfirmed when the close timeout expired. These messages are lost.
        waiting: Copies not yet confirmed when the snapshot was taken.
    """

    received: int = 0
    acked: int = 0
    retried: int = 0
    delayed: int = 0
    dropped: int = 0
    dead_lettered: int = 0
    cancelled: int = 0
    refused: int = 0
    superseded: int = 0
    released: int = 0
    unsettled: int = 0
    unknown: int = 0
    in_flight: int = 0
    owed: int = 0
    published: int = 0
    lost: int = 0
    waiting: int = 0

    def enter(self, entry: Entry) -> None:
        """Add an entry to the counters.

        Args:
            entry: The entry to record.

        Raises:
            ValueError: If the entry's count is less than 1.
        """
        count = entry.count
        if count < 1:
            raise ValueError(f"the count of a ledger entry must be 1 or more, not {count}")
        match entry:
            case Ended(status):
                field = _FIELDS[status]
                setattr(self, field, getattr(self, field) + count)
            case Took():
                self.received += count
            case CopiesOwed():
                self.owed += count
            case CopiesPublished():
                self.published += count
            case CopiesLost():
                self.lost += count

    def snapshot(self, *, in_flight: int, waiting: int) -> Ledger:
        """Copy the counters.

        Args:
            in_flight: The current number of deliveries without a final status.
            waiting: The current number of unconfirmed copies.

        Returns:
            A ledger that later entries do not affect.
        """
        copy = Ledger(*_counters_of(self))
        copy.in_flight = in_flight
        copy.waiting = waiting
        return copy

    @property
    def deliveries(self) -> Balance:
        """The equation that compares `received` with the final statuses plus `in_flight`."""
        statuses = tuple((status.value, int(getattr(self, _FIELDS[status]))) for status in FinalStatus)
        return Balance("received", self.received, (*statuses, ("in flight", self.in_flight)))

    @property
    def copies(self) -> Balance:
        """The equation `owed = published + lost + waiting`."""
        right = (("published", self.published), ("lost", self.lost), ("waiting", self.waiting))
        return Balance("owed", self.owed, right)

    @property
    def balanced(self) -> bool:
        """Whether both equations hold."""
        return self.deliveries.difference == 0 and self.copies.difference == 0


_counters_of = attrgetter(*attrs.fields_dict(Ledger))
"""Returns a ledger's counters in their order, which copies them faster than `attrs.evolve` does."""
