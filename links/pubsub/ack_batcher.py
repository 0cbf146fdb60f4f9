"""Says what is to be said of messages: acknowledgements, nacks and extensions, by as few calls as there can be.

Owns which messages are being extended. Where the service cannot be reached a call is made again, as long as the leases
last. A nack waits for an extension of the same message that is under way, which would undo it.
"""
# DESIGN 6; P-4.1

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
"""Seconds for the answer to one call."""
_LEAST: Final = 5.0
"""Seconds for which a verb is tried again at least, though its lease is at its end."""
_EXACT: Final = 60
"""Seconds of a lease, at least, under exactly-once delivery."""


class Verbs:
    """Of one link. `name`: the subscription's full name; `lease`: seconds; `holds`: is this one here still?"""

    def __init__(self, life: ConnectionLife, name: str, lease: float, holds: Callable[[Received[bytes]], bool]) -> None:
        self.exact = False
        """Exactly-once delivery is enabled."""
        self._life = life
        self._name = name
        self._lease = lease
        self._holds = holds
        self._extending: set[Received[bytes]] = set()
        self._extended = trio.Event()

    async def acknowledge(self, batch: Sequence[Received[bytes]]) -> list[Verdict]:
        """Acknowledge these; one verdict for each. Raises `ConnectionBroken`. Cancellation: each is unknown."""
        return await self._say(batch, None)

    async def nack(self, batch: Sequence[Received[bytes]]) -> list[Verdict]:
        """Let these come again; as `acknowledge`."""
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
        if failure.malformed and len(ids) > 1:  # which one is it?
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
        """Call, again and again while the whole call fails by weather and the leases last; how it failed at last."""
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
        """Set the deadlines of these to so many seconds from now (0: they are nacked); None: acknowledge them."""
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
        """Extend the leases of these; gives those that are somebody else's. Tried again until cancelled, or `once`.

        Raises `OperationFailed` where the service says no to the whole call, and `ConnectionBroken`. Cancellation:
        the old
        expiry holds.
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
        """These are not being extended any more: a nack need not wait."""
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
                    continue  # it came again meanwhile, with a lease of its own
                if answer is Answer.DONE:
                    received.expires = min(sent + self._lease, token.until)
                    token.heard = True
                elif answer is Answer.REFUSED:
                    lost.append(received)
            if Answer.FAILED in said:
                raise OperationFailed(f"{self._name!r} on {self._life.name}: {failure}")
            if Answer.AGAIN not in said or once:
                return lost
            self._let_go(part)  # nothing is under way until the next try, which is not for those that were nacked
            failures += 1
            await trio.sleep(backoff(failures))
            again = [index for index, answer in enumerate(said) if answer is Answer.AGAIN and self._holds(part[index])]
            if not again:
                return lost
            part, ids = [part[index] for index in again], [ids[index] for index in again]
            self._extending.update(part)
