"""One pass over the dead letters: which are selected, and how they are replayed or deleted."""

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, TypeAlias

import attrs
import trio

from actors.admin.passes import Pass
from actors.admin.queues import responding
from actors.admin.selection import DeadMessage, Filter
from links.abc import Browser, Publisher, QueueAdmin, Received
from links.errors import LinkError, NotApplied, OperationFailed, PublishNotAccepted
from settlement.attempts import REPLAY_HEADER
from settlement.failures import FailureRecord

_ROOM_INTERVAL: Final = 0.05
"""Seconds between two looks at a full queue."""
_Batch: TypeAlias = Sequence[Received[Any]]


@attrs.define(kw_only=True)
class DeadLetterPass(Pass[Received[Any]]):
    """Reads through `browser` once, and applies a change to what is selected. See `DeadLetters` for cancellation.

    Attributes:
        browser: Reads and removes the dead letters.
        dead: The admin of their queue.
        target: The admin of the subscription's own queue.
        select: Which to select.
        visit: Called with each that is selected.
        warn: Logs a warning.
        keeps_order: Whether a refused message holds back the later ones with its key.
        mark: A header value for the copies. If the total is unknown, it identifies those that fail again during the
            pass, which would otherwise be replayed forever.
        unmarked: The hashes of replayed bodies that had no room for the mark.
        met: Which of "foreign" and "unknown" origins the pass has met.
        blocked: For each key, the id of the first message that was not replayed.
    """

    browser: Browser
    dead: QueueAdmin
    target: QueueAdmin
    select: Filter
    visit: Callable[[DeadMessage], object]
    warn: Callable[[str], None]
    keeps_order: bool
    mark: bytes = attrs.Factory(lambda: b"%x" % uuid.uuid4().int)
    unmarked: set[int] = attrs.Factory(set[int])
    met: set[str] = attrs.Factory(set[str])
    blocked: dict[str, str] = attrs.Factory(dict[str, str])

    async def _read(self, wanted: int) -> _Batch | None:
        return await self.browser.read(wanted) or None

    def _name(self, received: Received[Any]) -> str:
        return self.dead.identify(received.delivery)

    def _gaps(self) -> list[str | None]:
        gaps = [self.browser.incomplete]
        if self.report.undecided:
            gaps.append(
                f"left out {self.report.undecided} dead letters that lack the failure record or time that the filter "
                "needs; select them by id or content, and set record_failure=True"
            )
        return gaps

    def _selects(self, received: Received[Any]) -> bool:
        delivery = received.delivery
        headers = dict(delivery.headers)
        if headers.get(REPLAY_HEADER) == self.mark:
            return False
        if self.unmarked and hash(delivery.body) in self.unmarked:
            self.report.incomplete = "skipped messages with the same body as one that was replayed; run it again"
            return False
        self.report.scanned += 1
        message = DeadMessage(
            id=self.dead.identify(delivery),
            body=delivery.body,
            headers=headers,
            key=delivery.key,
            failure=FailureRecord.from_headers(headers),
            origin=self.dead.origin(delivery),
            unreadable=None if received.unreadable is None else str(received.unreadable),
            failed_at=self.dead.failed_at(received),
        )
        foreign = not self.select.any_origin and self._is_foreign(message)
        if not self.select.matches(message):
            if not foreign and self.select.undecided(message):
                self.report.undecided += 1
            return False
        if foreign:
            self.report.foreign += 1
            return False
        self.report.matched += 1
        self.visit(message)
        return True

    def _is_foreign(self, message: DeadMessage) -> bool:
        """Return whether a message is recorded as another queue's. Warn once if others have no record."""
        origin = message.origin
        failure = message.failure
        place = failure.place if failure and failure.source == origin else ""
        if origin is not None and self.target.is_named(origin) and (not place or self.target.is_named(place)):
            return False
        kind = "unknown" if origin is None else "foreign"
        if self.met and kind not in self.met:
            self.warn(
                f"{self.dead.name!r} holds dead letters of other queues, and some of unknown origin, which count as "
                f"those of {self.target.name!r}; use a filter, and set record_failure=True for every queue"
            )
        self.met.add(kind)
        return kind == "foreign"

    def _refused(self, received: Received[Any], error: Exception) -> None:
        super()._refused(received, error)
        if self.keeps_order and (key := received.delivery.key):
            self.blocked[key] = self._name(received)

    def _may_change(self, batch: _Batch) -> _Batch:
        return [each for each in batch if not self._fails_in_turn(each)]

    def _fails_in_turn(self, received: Received[Any]) -> bool:
        """Fail a message if replaying it would overtake an earlier one with its key."""
        if (first := self.blocked.get(received.delivery.key or "")) is not None:
            self._fail(received, f"it stays behind {first}, which has the same key and was not replayed")
        return first is not None

    async def move(self, batch: _Batch) -> None:
        """Replay within the transport's own transactions."""
        move = self.browser.rehearse if self.dry_run else self.browser.move
        await self.atomically(partial(move, target=self.target), batch)

    async def republish(self, publisher: Publisher, patience: float, batch: _Batch) -> None:
        """Replay in parts for which the queue has room. Stop the pass if it has none for `patience` seconds."""
        deadline = trio.current_time() + patience
        while batch and not self.stopped:
            with responding(publisher.broker):
                room = await self.target.room(batch)
            if room:
                with self._reporting_interruption(batch[:room]):
                    await self._republish(publisher, batch[:room])
                batch = batch[room:]
                deadline = trio.current_time() + patience
            elif trio.current_time() < deadline:
                await trio.sleep(_ROOM_INTERVAL)
            else:
                self.stopped = (
                    f"stopped because {self.target.name!r} is bounded and may have no room, so the broker could "
                    "discard messages; the rest are still dead letters, so run it again when the queue is empty"
                )

    @contextmanager
    def _reporting_interruption(self, batch: _Batch) -> Generator[None]:
        """If the block is cancelled or fails, report how many of `batch` may have been copied but not removed."""
        report = self.report
        counted_at_end = report.done + report.failed + len(batch)
        try:
            yield
        except BaseException:  # A nursery raises a cancellation in an exception group.
            uncounted = counted_at_end - report.done - report.failed
            if uncounted:
                report.incomplete = f"a further {uncounted} may be both in the queue and among the dead letters"
            raise

    async def _republish(self, publisher: Publisher, batch: _Batch) -> None:
        """Publish concurrently, but in order for each key. Then remove the originals whose copies were confirmed."""
        by_key = defaultdict[object, list[Received[Any]]](list)
        confirmed: list[Received[Any]] = []
        broken: list[LinkError] = []

        async def send_in_order(run: _Batch, *, task_status: trio.TaskStatus[None]) -> None:
            task_status.started()
            for received in run:
                if self._fails_in_turn(received):
                    continue
                try:
                    await self._send(publisher, received)
                    confirmed.append(received)
                except (PublishNotAccepted, ValueError) as error:
                    self._refused(received, error)
                except LinkError as error:
                    broken.append(error)
                    return

        for received in batch:
            by_key[received.delivery.key or received].append(received)
        async with trio.open_nursery() as nursery:
            for run in by_key.values():
                await nursery.start(send_in_order, run)
        # After a failure, the queue cannot be asked what it kept, so its confirmations decide.
        if confirmed and (broken or await self._kept(confirmed)):
            try:
                with responding(self.dead.queue.broker):
                    await self.browser.remove(confirmed)
            except NotApplied as error:
                raise OperationFailed(
                    f"{len(confirmed)} dead letters were replayed, but not removed: {error}"
                ) from error
            self.report.done += len(confirmed)
        if broken:
            raise broken[0]

    async def _kept(self, confirmed: _Batch) -> bool:
        """Return whether the queue kept all its messages. If not, stop the pass and fail those that were just sent."""
        with responding(self.target.queue.broker):
            if not (discarded := await self.target.discarded(len(confirmed))):
                return True
        self.stopped = (
            f"stopped because {self.target.name!r} lost {discarded} messages during the replay, probably to a filter "
            f"or a limit that cannot be read, such as a policy's; the last {len(confirmed)} that were sent are still "
            "dead letters and may also be in the queue; check that the queue is enabled and keeps such messages, or "
            "replay only as many as fit"
        )
        for received in confirmed:
            self._fail(received, "the broker may have discarded its copy")
        return False

    async def _send(self, publisher: Publisher, received: Received[Any]) -> None:
        """Publish a copy. If it needs the mark but is refused with it, send it without, and remember its body."""
        with responding(publisher.broker):
            if self.report.total is None:
                with suppress(PublishNotAccepted):
                    await publisher.send(self.target.replayed(received, {REPLAY_HEADER: self.mark}))
                    return
                self.unmarked.add(hash(received.delivery.body))
            await publisher.send(self.target.replayed(received, {}))
