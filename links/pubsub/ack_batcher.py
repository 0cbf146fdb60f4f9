"""Send acks, nacks and lease extensions in as few calls as possible.

A call that fails transiently is retried while the leases last. A nack waits for any running extension of the same
message, because an extension that arrived later would undo the nack.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from links.abc import Received, Verdict
from links.errors import OperationFailed
from links.pubsub.ack_results import Answer, Failure, answers, chunks, verdict
from links.pubsub.connection import CallFailed, ConnectionLife
from links.pubsub.outstanding import Held
from links.pubsub.reader import backoff
from links.pubsub.wire import ACKNOWLEDGE, MODIFY_ACK_DEADLINE

__all__ = ["Verbs"]

_CALL: Final = 10.0
"""Seconds to wait for the response to one call."""
_LEAST: Final = 5.0
"""Minimum seconds for which an ack or nack is retried, even if the lease is about to expire."""
_EXACT: Final = 60
"""Minimum ack deadline with exactly-once delivery, in seconds."""


class Verbs:
    """Sends the acks, nacks and lease extensions of one link.

    Args:
        connection: The connection to send them on.
        name: The subscription's resource name.
        lease: The ack deadline in seconds.
        holds: Returns whether a delivery is still outstanding.
    """

    def __init__(self, life: ConnectionLife, name: str, lease: float, holds: Callable[[Received[bytes]], bool]) -> None:
        self.exact = False
        """Whether the subscription has exactly-once delivery."""
        self._life = life
        self._name = name
        self._lease = lease
        self._holds = holds
        self._extending: set[Received[bytes]] = set()
        self._extended = trio.Event()

    async def acknowledge(self, batch: Sequence[Received[bytes]]) -> list[Verdict]:
        """Acknowledge the deliveries and return a verdict for each.

        Raises `ConnectionBroken`. Cancellation: the results are unknown.
        """
        return await self._say(batch, None)

    async def nack(self, batch: Sequence[Received[bytes]]) -> list[Verdict]:
        """Nack the deliveries. Results, errors and cancellation are as for `acknowledge`."""
        while not self._extending.isdisjoint(batch):
            await self._extended.wait()
        return await self._say(batch, 0)

    async def _say(self, batch: Sequence[Received[bytes]], seconds: int | None) -> list[Verdict]:
        verdicts: list[Verdict] = []
        for ids in chunks([received.token.ack_id for received in batch]):
            verdicts += await self._say_part(batch[len(verdicts) : len(verdicts) + len(ids)], ids, seconds)
        return verdicts

    async def _say_part(
        self, part: Sequence[Received[bytes]], ids: Sequence[str], seconds: int | None
    ) -> list[Verdict]:
        failure = await self._repeated(part, ids, seconds)
        if failure is None:
            return [None] * len(ids)
        if failure.malformed and len(ids) > 1:  # bisect to find the malformed ack ID
            half = len(ids) // 2
            first = await self._say_part(part[:half], ids[:half], seconds)
            return first + await self._say_part(part[half:], ids[half:], seconds)
        return [
            verdict(answer, failure, unheard=received.token.unheard)
            for answer, received in zip(answers(ids, failure), part, strict=True)
        ]

    async def _repeated(
        self, part: Sequence[Received[bytes]], ids: Sequence[str], seconds: int | None
    ) -> Failure | None:
        """Retry while the whole call fails transiently and the leases last. Return the final failure, if any."""
        until = max(min(received.expires or 0.0 for received in part), trio.current_time() + _LEAST)
        failures = 0
        while (failure := await self._call(ids, seconds)) is not None:
            if failure.unheard:
                for received in part:
                    received.token.unheard = True
            failures += 1
            wait = backoff(failures)
            if failure.ids or answers(ids[:1], failure) != [Answer.AGAIN] or trio.current_time() + wait > until:
                break
            await trio.sleep(wait)
        return failure

    async def _call(self, ids: Sequence[str], seconds: int | None) -> Failure | None:
        """Set the ack deadlines to `seconds` from now (0 is a nack), or acknowledge if `seconds` is None."""
        try:
            if seconds is None:
                request = ACKNOWLEDGE.request(subscription=self._name, ack_ids=ids)
                await self._life.call(ACKNOWLEDGE, request, within=_CALL)
            else:
                request = MODIFY_ACK_DEADLINE.request(
                    subscription=self._name, ack_ids=ids, ack_deadline_seconds=seconds
                )
                await self._life.call(MODIFY_ACK_DEADLINE, request, within=_CALL)
        except CallFailed as failed:
            return failed.failure
        return None

    async def extend(self, batch: Sequence[Received[bytes]], *, once: bool = False) -> list[Received[bytes]]:
        """Extend the leases and return the deliveries whose lease was lost.

        Transient failures are retried until cancellation, unless `once` is set. Raises `OperationFailed` for any other
        failure, and `ConnectionBroken`.

        Cancellation: the previous expiry times apply.
        """
        lost: list[Received[bytes]] = []
        self._extending.update(batch)
        try:
            left = batch
            for ids in chunks([received.token.ack_id for received in batch]):
                part, left = left[: len(ids)], left[len(ids) :]
                lost += await self._extend(part, ids, once=once)
                self._let_go(part)
        finally:
            self._let_go(batch)
        return lost

    def _let_go(self, extended: Iterable[Received[bytes]]) -> None:
        """Wake the nacks that are waiting for these extensions."""
        self._extending.difference_update(extended)
        changed, self._extended = self._extended, trio.Event()
        changed.set()

    async def _extend(
        self, part: Sequence[Received[bytes]], ids: Sequence[str], *, once: bool
    ) -> list[Received[bytes]]:
        lost: list[Received[bytes]] = []
        failures = 0
        seconds = max(int(self._lease), _EXACT if self.exact else 0)
        while True:
            sent = trio.current_time()
            failure = await self._call(ids, seconds)
            if failure is not None and failure.malformed and len(ids) > 1:
                half = len(ids) // 2
                lost += await self._extend(part[:half], ids[:half], once=once)
                return lost + await self._extend(part[half:], ids[half:], once=once)
            said = answers(ids, failure)
            for received, ack_id, answer in zip(part, ids, said, strict=True):
                token: Held = received.token
                if token.ack_id != ack_id:
                    continue  # redelivered during the call, with a new lease
                if answer is Answer.DONE:
                    received.expires = min(sent + self._lease, token.until)
                    token.heard = True
                elif answer is Answer.REFUSED:
                    lost.append(received)
            if Answer.FAILED in said:
                raise OperationFailed(f"ModifyAckDeadline failed for {self._name!r} on {self._life.name}: {failure}")
            if Answer.AGAIN not in said or once:
                return lost
            self._let_go(part)  # allow nacks during the backoff; the retry skips nacked messages
            failures += 1
            await trio.sleep(backoff(failures))
            again = [index for index, answer in enumerate(said) if answer is Answer.AGAIN and self._holds(part[index])]
            if not again:
                return lost
            part, ids = [part[index] for index in again], [ids[index] for index in again]
            self._extending.update(part)
