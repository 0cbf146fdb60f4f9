"""The handlers. Each call is written to the journal when it starts and when it ends."""

import asyncio
import time
from contextlib import contextmanager
from functools import wraps
from itertools import count

import attrs
import trio

from links.sql import transaction
from settlement import Ack, DeadLetter, Retry, RetryAfter
from settlement.outcomes import SKIPPED
from tests.chaos.app.jobs import limit_of
from tests.chaos.app.sql import effects_table
from tests.chaos.messages import (
    BAD,
    DELAY,
    HEADER,
    LAST,
    LONG_DELAY,
    LONG_KINDS,
    POISON,
    POSTPONED,
    RETRY,
    STAMP,
    THROTTLED,
    ServiceError,
    crowded_file,
    original,
    outage_file,
    refusal_file,
    release_file,
)

SLOW_WORK = 1.5
"""The seconds that a call takes while the queues are to fill up."""
LONG_STEP = 0.2
"""The seconds between two looks of a long call at whether it may return."""
PADDING = "x" * 1900
"""Makes the table of effects grow, so that handlers meet a full disk."""

_numbers = count()


@attrs.frozen
class Handlers:
    configuration: object
    key: str | None
    journal: object
    gate: object
    placeholder: str
    folder: object
    """The folder of the files with which the lab steers all handlers."""
    _seen: set = attrs.field(factory=set)
    """The messages that have had a call since the handlers became slow."""

    async def one(self, delivery):
        (outcome,) = await self.batch([delivery])
        return outcome

    async def batch(self, deliveries):
        await self._reach("received", deliveries)
        with self._recorded(deliveries) as outcomes:
            outcomes.extend(await self._handle(deliveries))
            await self._reach("committed", deliveries)  # without an inbox, this is the same as `done`
        return outcomes

    def blocking_batch(self, deliveries):
        """Do in a thread what `batch` does, without the gate."""
        with self._recorded(deliveries) as outcomes:
            outcomes.extend(map(self._outcome, deliveries))
            for seconds in self._steps(deliveries):
                time.sleep(seconds)
        return outcomes

    def blocking_one(self, delivery):
        (outcome,) = self.blocking_batch([delivery])
        return outcome

    async def asyncio_batch(self, deliveries):
        """Do on asyncio what `batch` does, without the gate."""
        with self._recorded(deliveries) as outcomes:
            outcomes.extend(map(self._outcome, deliveries))
            for seconds in self._steps(deliveries):
                await asyncio.sleep(seconds)
        return outcomes

    async def asyncio_one(self, delivery):
        (outcome,) = await self.asyncio_batch([delivery])
        return outcome

    def behind(self, inbox):
        """Return a handler that uses the inbox. Its calls include the inbox's work, and the messages that it skips."""

        async def handle(delivery):
            (outcome,) = await self._handle([delivery])
            return outcome

        tracked = inbox.tracked(handle, consumer="lab", id=lambda delivery: original(delivery.message["message"]))

        @wraps(tracked)
        async def recorded(delivery):
            await self._reach("received", [delivery])
            with self._recorded([delivery]) as outcomes:
                outcomes.append(await tracked(delivery))
                if outcomes[0] is not SKIPPED:
                    await self._reach("committed", [delivery])
            return outcomes[0]

        return recorded

    async def _handle(self, deliveries):
        outcomes = [self._outcome(each) for each in deliveries]
        if self.configuration.transaction:
            await self._work_in_transaction(*deliveries)
        else:
            await self._work(deliveries)
        await self._reach("done", deliveries)
        return outcomes

    async def _work(self, deliveries):
        await self._reach("running", deliveries)
        for seconds in self._steps(deliveries):
            await trio.sleep(seconds)

    def _steps(self, deliveries):
        """Yield the seconds for which a call is to sleep, one after another. Then raise its failure, if it has one."""
        yield SLOW_WORK if crowded_file(self.folder).exists() else self.configuration.work
        for kind in {each.message["kind"] for each in deliveries}.intersection(LONG_KINDS):
            while not release_file(self.folder, kind).exists():
                yield LONG_STEP
        if self.configuration.breaker and outage_file(self.folder).exists():
            raise ServiceError("down")
        if any(each.message["kind"] == BAD for each in deliveries):
            raise ServiceError("bad message")

    async def _work_in_transaction(self, delivery):
        table, mark = effects_table(self.configuration), self.placeholder
        insert = f"INSERT INTO {table} (message, padding) VALUES ({mark}, {mark})"  # noqa: S608
        if self.configuration.works_first:
            await self._work([delivery])
        async with transaction(delivery) as connection:
            await connection.execute(insert, [original(delivery.message["message"]), PADDING])
            if not self.configuration.works_first:
                await self._work([delivery])
            await connection.execute("SELECT 1")  # meets a fault that began while the handler was held

    async def _reach(self, point, deliveries):
        for each in deliveries:
            await self.gate.reach(point, self.configuration, each)

    def _outcome(self, delivery):
        kind = delivery.message["kind"]
        if kind == POISON:
            return DeadLetter("poison")
        if refused := self._seconds_refused():
            return RetryAfter(refused, counted=False, slow_down=limit_of(self.configuration))
        if kind == POSTPONED and delivery.attempt == 1:
            return RetryAfter(LONG_DELAY)
        # A message that a fault has already held up is not delayed, because that would count as time to recover.
        fresh = time.monotonic() < delivery.message["sent"] + DELAY
        if crowded_file(self.folder).exists():  # every message is held up, and is to be delayed once nonetheless
            fresh = delivery.message["message"] not in self._seen
            self._seen.add(delivery.message["message"])
        if kind == RETRY and delivery.attempt == 1 and fresh:
            loses_its_place = self.configuration.ordered and not self.configuration.keys
            return Retry() if loses_its_place else RetryAfter(DELAY)
        if kind == LAST and delivery.attempt < self.configuration.max_attempts and fresh:
            return Retry()
        if kind in (THROTTLED, LAST) and delivery.attempt <= self.configuration.max_attempts and fresh:
            return RetryAfter(DELAY, counted=False)
        return Ack()

    def _seconds_refused(self):
        """Call the mock API, and return the `Retry-After` of its 429, or 0."""
        file = refusal_file(self.folder)
        return max(float(file.read_text()) - time.monotonic(), 0) if file.exists() else 0

    @contextmanager
    def _recorded(self, deliveries):
        """Yield a list, to which the block adds the outcome of each delivery."""
        calls, outcomes = [next(_numbers) for _ in deliveries], []
        for call, each in zip(calls, deliveries, strict=True):
            message = each.message["message"]
            key = self.configuration.key_of(message) or self.key
            intact = each.headers.get(HEADER) == message.encode() and (each.key or None) == key
            fields = {"intact": intact, "size": len(calls), "copy": "" if self.configuration.delays else each.id}
            fields["stamp"] = each.headers.get(STAMP, b"").decode()
            self.journal.write("called", call=call, message=message, attempt=each.attempt, **fields)
        try:
            yield outcomes
        except BaseException as error:
            outcomes = [error] * len(deliveries)
            raise
        finally:
            for call, each, outcome in zip(calls, deliveries, outcomes, strict=True):
                delay = {"delay": outcome.delay, "counted": outcome.counted} if type(outcome) is RetryAfter else {}
                if delay and outcome.slow_down is not None:
                    delay["slows_down"] = True
                name = "Cancelled" if isinstance(outcome, asyncio.CancelledError) else type(outcome).__name__
                self.journal.write("returned", call=call, outcome=name, skipped=outcome is SKIPPED, **delay)
                self.gate.returned(each)
