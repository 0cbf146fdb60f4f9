"""Keeps the claims of a lease link within its runtime's extra slots, and its rows in the order of the queue.

With extra slots, rows are claimed while earlier ones still wait to start. Two rules keep them in order:

* Only one claim is under way at a time, whether it runs alone or in a settlement.
* When the runtime returns the rows that wait, the rows of a claim that is under way go back too, and the next claim
  waits until all of them are in the queue again.

A row that has used all its attempts may have waited in a worker that crashed, and one more crash would make it a dead
letter. So a claim for extra slots, which runs beside a handler, leaves it in the queue, and the slots are given up. It
does the same with a body that is much larger than the slots were counted for.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from links.abc import SlotOwner
from links.sql.connections.submissions import Submission
from links.sql.consuming.claims import ClaimRequest
from links.sql.leases.claims import Claim
from links.sql.leases.rows import LeasedRows
from links.sql.leases.submissions import LeaseSubmissions
from links.sql.leases.writes import Extend, Release, Settle
from settlement.extra_slots import largest_body


class ExtraClaims:
    """What a lease link knows of its runtime's extra slots.

    Attributes:
        returns: How often the runtime has returned rows.
    """

    def __init__(self, owner: SlotOwner, submissions: LeaseSubmissions, rows: LeasedRows) -> None:
        self.returns = 0
        self._is_claiming = False
        self._owner = owner
        self._submissions = submissions
        self._rows = rows
        self._overtaking: set[Claim] = set()
        """The claims of settlements that were under way when rows were returned."""
        self._has_locked = False

    @property
    def has_slots(self) -> bool:
        """Whether the runtime has extra slots, or more deliveries than it now has slots for."""
        return self._owner.has_slots

    @contextmanager
    def claiming(self) -> Generator[None]:
        """Keep settlements from claiming during a block, in which `receive` waits for a claim of its own."""
        self._is_claiming = True
        try:
            yield
        finally:
            self._is_claiming = False

    @property
    def _takes_turns(self) -> bool:
        """Whether claims wait for each other. Concurrent handlers without extra slots have no order to keep."""
        return self._owner.is_serial or self._owner.extra > 0

    def _obstacles(self) -> list[Submission[Any]]:
        """Return the submissions that claim rows, or after which rows will be back in the queue."""
        is_releasing = bool(self._rows.releasing)
        return [
            each
            for each in self._submissions.running
            if (isinstance(each.operation, Settle) and each.operation.claim is not None)
            or (is_releasing and isinstance(each.operation, Release | Extend))
        ]

    async def wait_for_turn(self) -> bool:
        """Wait until `receive` may claim, and return whether that took a wait. Cancellation: no effect."""
        if self._takes_turns and (obstacles := self._obstacles()):
            await obstacles[0].done.wait()
            return True
        return False

    def room_alone(self, asked: int) -> int:
        """Return how many rows `receive` may claim now, although it was asked for more before slots were given up."""
        return self._owner.free if self._takes_turns else min(asked, self._owner.free)

    def room_in_settlement(self, settled: int, undelivered: int) -> int:
        """Return how many rows a settlement of `settled` rows may claim, which can be none or less."""
        if not self._takes_turns:
            return settled + min(self._owner.free, 0)
        return 0 if self._is_claiming or self._obstacles() else settled + self._owner.free - undelivered

    def with_caps(self, request: ClaimRequest, first_attempt: int) -> ClaimRequest:
        """Make a request pass over the rows that may not take extra slots. New rows have `first_attempt`."""
        if not self.has_slots:
            return request
        most = self._owner.max_attempts
        last_attempt = None if most is None else first_attempt + most
        return request._replace(last_attempt=last_attempt, largest_body=largest_body(self._owner.extra))

    def claimed(self, claim: Claim) -> None:
        """Give up the extra slots if a claim has passed over a row because of them."""
        if claim.has_passed_over:
            self._owner.give_up()
            self.returns += 1  # Even if the slots have gone meanwhile, the claim's later rows must not overtake it.

    def returned(self) -> None:
        """Note that the runtime has returned rows."""
        self.returns += 1
        claims = [each.operation.claim for each in self._submissions.of(Settle)]
        self._overtaking = {each for each in claims if each is not None}

    def overtakes(self, claim: Claim) -> bool:
        """Return whether the rows of a settlement's claim would start before earlier ones that are in the queue."""
        if claim not in self._overtaking:
            return claim.has_passed_over
        self._overtaking.remove(claim)
        return True

    async def before_locking(self) -> None:
        """Give up the extra slots, because a handler's transaction is about to lock the whole database.

        No row could be released or settled until that transaction has ended. Cancellation: the slots stay given up.
        """
        if self._has_locked:
            return
        had_extra = self.has_slots
        self._owner.give_up(for_good=True)
        if had_extra:
            for _ in range(2):  # The second round waits for the releases of what has been claimed meanwhile.
                for submission in [*self._submissions.running]:
                    await submission.done.wait()
        self._has_locked = True
