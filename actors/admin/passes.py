"""One pass over the dead letters: which are selected, and how they are replayed or deleted."""

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, TypeAlias

import attrs
import trio

from actors.admin.link_browser import BATCH
from actors.admin.queues import responding
from actors.admin.selection import DeadMessage, Filter
from actors.supervision.throttle import Throttle
from links.abc import Browser, Publisher, QueueAdmin, Received
from links.errors import LinkError, NotApplied, OperationFailed, PublishNotAccepted
from settlement.attempts import REPLAY_HEADER
from settlement.failures import FailureRecord

_MAX_ERRORS: Final = 100
_ROOM_INTERVAL: Final = 0.05
"""Seconds between two looks at a full queue."""
_Batch: TypeAlias = Sequence[Received[Any]]


@attrs.define
class Report:
    """The progress or result of one pass over the dead letters.

    Attributes:
        total: How many there were at the start, if the broker tells.
        scanned: How many were examined.
        matched: How many were selected, without those that someone else removed first.
        done: How many were replayed or deleted; 0 in a dry run.
        failed: How many were selected, but were left as they were: refused, or behind such a message with their key.
            In a dry run, how many are already known to fail.
        foreign: How many were skipped only because they came from another source.
        errors: The causes of the first 100 failures.
        incomplete: Why some may have been missed, or None. Reaching `limit` does not set this.
        undecided: How many were left out only because they lack the failure record or time that the filter needs.
    """

    total: int | None = None
    scanned: int = 0
    matched: int = 0
    done: int = 0
    failed: int = 0
    foreign: int = 0
    errors: list[str] = attrs.Factory(list[str])
    incomplete: str | None = None
    undecided: int = 0


@attrs.define
class Pass:
    """Reads through `browser` once, and applies a change to what is selected. See `DeadLetters` for cancellation.

    Attributes:
        browser: Reads and removes the dead letters.
        dead: The admin of their queue.
        target: The admin of the subscription's own queue.
        select: Which to select.
        limit: The most to select.
        visit: Called with each that is selected.
        progress: Called with a snapshot of the report.
        warn: Logs a warning.
        report: The counts so far.
        mark: A header value for the copies. If the total is unknown, it identifies those that fail again during the
            pass, which would otherwise be replayed forever.
        unmarked: The hashes of replayed bodies that had no room for the mark.
        met: Which of "foreign" and "unknown" origins the pass has met.
        blocked: For each key, the id of the first message that was not replayed.
        refusals: How many messages were refused.
        stopped: Why the pass ends early.
        dry_run: Whether changes are only rehearsed.
    """

    browser: Browser
    dead: QueueAdmin
    target: QueueAdmin
    select: Filter
    limit: float
    visit: Callable[[DeadMessage], object]
    progress: Callable[[Report], object]
    warn: Callable[[str], None]
    report: Report = attrs.Factory(Report)
    mark: bytes = attrs.Factory(lambda: b"%x" % uuid.uuid4().int)
    unmarked: set[int] = attrs.Factory(set[int])
    met: set[str] = attrs.Factory(set[str])
    blocked: dict[str, str] = attrs.Factory(dict[str, str])
    refusals: int = 0
    stopped: str | None = None
    dry_run: bool = False

    async def run(self, apply: Callable[[_Batch], Awaitable[None]] | None, rate: float | None) -> None:
        """Read to the end or the limit, and pass each batch of selected messages to `apply`."""
        report, throttle = self.report, Throttle(rate)
        size = BATCH if rate is None else max(1, min(BATCH, int(rate / 10)))
        report.total = self.browser.total
        self._notify()
        while report.matched < self.limit and not self.stopped:
            skipped = report.scanned - report.matched  # the more the filter skips, the further to read ahead
            page = await self.browser.read(int(min(size, self.limit - report.matched + skipped)))
            if not page:
                break
            selected = self._selected(page)
            while batch := list(islice(selected, size)):
                if apply is not None:
                    await trio.sleep_until(throttle.next_start)
                    for _ in batch:
                        throttle.count_delivery()
                    await apply(batch)
                    self._notify()
            self._notify()
            if self.refusals >= _MAX_ERRORS and not report.done and not self.dry_run:
                self.stopped = f"stopped because the first {report.failed} all failed"
        reasons = [self.stopped, report.incomplete, self.browser.incomplete]
        if report.undecided:
            reasons.append(
                f"left out {report.undecided} dead letters that lack the failure record or time that the filter needs; "
                "select them by id or content, and set record_failure=True"
            )
        report.incomplete = "; ".join(filter(None, reasons)) or None
        if report.undecided:
            self.warn(f"the result is incomplete: {report.incomplete}")

    def _notify(self) -> None:
        self.progress(attrs.evolve(self.report, errors=[*self.report.errors]))

    def _selected(self, page: _Batch) -> Iterator[Received[Any]]:
        """Examine the messages one by one, until the limit is reached or the pass is stopped."""
        for received in page:
            if self.report.matched >= self.limit or self.stopped:
                return
            if self._selects(received):
                yield received

    def _selects(self, received: Received[Any]) -> bool:
        """Count a message in the report, and return whether the pass is to change it."""
        delivery, headers = received.delivery, dict(received.delivery.headers)
        if headers.get(REPLAY_HEADER) == self.mark:
            return False
        if self.unmarked and hash(delivery.body) in self.unmarked:
            self.report.incomplete = "skipped messages with the same body as one that was replayed; run it again"
            return False
        self.report.scanned += 1
        origin, failure = self.dead.origin(delivery), FailureRecord.from_headers(headers)
        problem = None if received.unreadable is None else str(received.unreadable)
        identity, time = self.dead.identify(delivery), self.dead.failed_at(received)
        message = DeadMessage(identity, delivery.body, headers, delivery.key, failure, origin, problem, time)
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
        origin, failure = message.origin, message.failure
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

    def _fail(self, received: Received[Any], cause: object) -> None:
        self.report.failed += 1
        if len(self.report.errors) < _MAX_ERRORS:
            self.report.errors.append(f"{self.dead.identify(received.delivery)}: {cause}")

    def _refused(self, received: Received[Any], error: Exception, *, ordered: bool) -> None:
        self.refusals += 1
        self._fail(received, error)
        if ordered and (key := received.delivery.key):
            self.blocked[key] = self.dead.identify(received.delivery)

    def _fails_in_turn(self, received: Received[Any]) -> bool:
        """Fail a message if replaying it would overtake an earlier one with its key."""
        if (first := self.blocked.get(received.delivery.key or "")) is not None:
            self._fail(received, f"it stays behind {first}, which has the same key and was not replayed")
        return first is not None

    async def move(self, batch: _Batch) -> None:
        """Replay within the transport's own transactions."""
        move = self.browser.rehearse if self.dry_run else self.browser.move
        await self.atomically(partial(move, target=self.target), batch, ordered=True)

    async def atomically(
        self, change: Callable[[_Batch], Awaitable[None]], batch: _Batch, *, ordered: bool = False
    ) -> None:
        """Apply an all-or-nothing change. If it is refused, try each message alone."""
        if not (batch := [each for each in batch if not self._fails_in_turn(each)]):
            return
        try:
            with responding(self.dead.queue.broker):
                await change(batch)
        except NotApplied as error:
            if error.gone:
                self.report.matched -= len(batch)
                return
            if len(batch) == 1:
                self._refused(batch[0], error, ordered=ordered)
                return
        else:
            self.report.done += 0 if self.dry_run else len(batch)
            return
        for received in batch:
            await self.atomically(change, [received], ordered=ordered)

    async def republish(self, publisher: Publisher, patience: float, batch: _Batch) -> None:
        """Replay in parts for which the queue has room. Stop the pass if it has none for `patience` seconds."""
        deadline = trio.current_time() + patience
        while batch and not self.stopped:
            with responding(publisher.broker):
                room = await self.target.room(batch)
            if room:
                await self._republish(publisher, batch[:room])
                batch, deadline = batch[room:], trio.current_time() + patience
            elif trio.current_time() < deadline:
                await trio.sleep(_ROOM_INTERVAL)
            else:
                self.stopped = (
                    f"stopped because {self.target.name!r} is bounded and may have no room, so the broker could "
                    "discard messages; the rest are still dead letters, so run it again when the queue is empty"
                )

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
                    self._refused(received, error, ordered=True)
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
            self._notify()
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
