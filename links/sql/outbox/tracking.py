"""The consumer's side of an outbox: skip what this consumer has completed, and mark records.

A record is never marked before the handler's transaction has ended. In any doubt the handler runs again.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import trio

from links.abc import log, log_fields
from links.errors import LinkError, NotConnected, OperationFailed
from links.runtime import resources_of, with_resources
from links.sql.consuming.handler_transactions import ClaimHandle, after_transaction, handle_of, transaction_handle
from links.sql.database import Database
from links.sql.model.arguments import check_handler, check_name
from links.sql.model.codec import name_of
from links.sql.model.timing import TIMING
from links.sql.outbox.store import OutboxStore, RecordContent, fingerprint_header, receipt_for
from links.sql.table import OutboxTable
from settlement.delivery import Delivery, OutgoingMessage
from settlement.ledger import Ended, FinalStatus
from settlement.outcomes import SKIPPED, Ack, Drop, Outcome, Retry, RetryAfter

T = TypeVar("T")
_REMEMBERED: Final = 10_000
"""The size limit of each collection that `Tracking` keeps in memory."""
_RECEIPT_TRIES: Final = 16
"""Attempts to add a receipt while other consumers add theirs."""
_NUMBER: Final = re.compile(rb"-?[0-9]{1,19}")
_NOT_POSTPONED: Final = "sent_at was not updated, so the record may be republished before its retry"
_FINISHED: Final = (FinalStatus.ACKED, FinalStatus.DROPPED, FinalStatus.DEAD_LETTERED)


def _qualified_name(handler: Callable[..., object]) -> str:
    """Return a name for the handler that is the same in every process that runs the program."""
    if isinstance(handler, partial):
        return _qualified_name(handler.func)
    return f"{handler.__module__}.{getattr(handler, '__qualname__', type(handler).__qualname__)}"


def _default_receipt(delivery: Delivery[Any], handler_name: str) -> bytes:
    """Identify a consumer by source and handler, and by its link where each link may receive every message."""
    return receipt_for(delivery.source, handler_name, getattr(handle_of(delivery), "subscriber", ""))


class _Reference(NamedTuple):
    """The record that a message claims to belong to."""

    name: str
    id: int


class _Copies:
    """Makes one consumer's copies of a message take turns, so that the later ones find the first one's receipt."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self.settling: tuple[str, trio.Event, ClaimHandle | None] | None = None
        """The id of a delivery whose transaction has not ended, an event that is set only if it commits, its handle."""

    async def until_marked(self, delivery: Delivery[Any]) -> None:
        """Wait for the previous copy's mark while its commit runs, and then for a while, since that may have failed.

        Cancellation: no effect.
        """
        if self.settling is not None and self.settling[0] != delivery.id:
            _, marked, handle = self.settling
            with trio.move_on_after(TIMING.locked_database) as patience:
                while not marked.is_set():
                    if handle is not None and handle.owner.is_settling(handle):
                        patience.deadline = trio.current_time() + TIMING.locked_database
                    with trio.move_on_after(TIMING.recheck):
                        await marked.wait()
        self.settling = None


def _retry_delay(outcome: object) -> float | None:
    return outcome.delay if isinstance(outcome, RetryAfter) else 0.0 if isinstance(outcome, Retry) else None


class Tracking:
    """Tracks the deliveries of one outbox. `registered`: the record names that the outbox sends."""

    def __init__(
        self, database: Database, store: OutboxStore, table: OutboxTable, header: str, registered: Container[str]
    ) -> None:
        self._call = partial(database.call, table=table.table)
        self._store = store
        self._table = table
        self._header = header
        self._registered = registered
        self._names: set[str] = set()
        """The record names given to `tracked`, registered or not."""
        self._named: dict[str, str] = {}
        """The record name of each source for which one was given."""
        self._unstored: OrderedDict[bytes, frozenset[bytes]] = OrderedDict()
        """The latest receipts that the table could not store, by the record's fingerprint."""
        self._warned = False
        self._observing = False
        self._marked: set[tuple[str, str, _Reference]] = set()
        """Deliveries in flight whose records are marked. Filled only if there is an observer, which empties it."""
        self._pending: dict[OutgoingMessage, tuple[_Reference, float | None]] = {}
        """Messages that the observer saw end, or be retried after a delay, and whose records are not updated yet."""
        self._copies = WeakValueDictionary[tuple[_Reference, bytes], _Copies]()
        self._misnamed: set[str] = set()
        self.observed = trio.Event()
        """Set when `_pending` grows."""

    def tracked(
        self, handler: Callable[[Delivery[T]], Awaitable[Outcome | None]], name: str | None, consumer: str | None
    ) -> Callable[[Delivery[T]], Awaitable[Outcome | None]]:
        """See `Outbox.tracked`."""
        check_handler(handler)
        if consumer is not None:
            check_name(consumer, "consumer")
        if name is not None:
            check_name(name)
            self._names.add(name)
        handler_name = _qualified_name(handler)

        async def tracked(delivery: Delivery[T]) -> Outcome | None:
            if name is not None:
                self._named[delivery.source] = name
            reference = self._reference(delivery)
            if reference is None:
                if self._header in delivery.headers and not self._is_known(name or delivery.source):
                    self._warn_misnamed(delivery.source, "no such name is registered")
                return await handler(delivery)
            receipt = _default_receipt(delivery, handler_name) if consumer is None else receipt_for(consumer)
            copies = self._copies.setdefault((reference, receipt), _Copies())
            async with copies.lock:
                await copies.until_marked(delivery)
                return await self._handle(handler, delivery, reference, receipt, copies)

        return with_resources(tracked, resources_of(handler))

    async def _handle(
        self,
        handler: Callable[[Delivery[T]], Awaitable[Outcome | None]],
        delivery: Delivery[T],
        reference: _Reference,
        receipt: bytes,
        copies: _Copies,
    ) -> Outcome | None:
        """Cancellation: the record is marked only if the handler had finished without a transaction."""
        try:
            content = await self._find(reference, delivery)
        except NotConnected:
            raise
        except LinkError as error:
            log.warning(
                "%s: lookup failed, so the handler was not called and the outcome is Retry(): %s",
                self._where(reference),
                error,
                extra=log_fields(None, delivery),
            )
            return Retry()
        if content is None:
            return await handler(delivery)
        # Another body under the record's headers may be a new message, published by a handler that copied them.
        unchanged = content.has_body(delivery.body)
        if unchanged and self._completed(content, receipt):
            self._note_marked(delivery, reference)
            return SKIPPED
        outcome = await handler(delivery)
        await trio.lowlevel.checkpoint_if_cancelled()  # a handler that swallowed `Cancelled` has no outcome
        if (delay := _retry_delay(outcome)) is not None:
            postpone = partial(self._postpone, reference, delivery, delay, content)
            if not after_transaction(delivery, lambda _: postpone(), f"{self._where(reference)}: {_NOT_POSTPONED}"):
                await postpone()
        if outcome is not None and not isinstance(outcome, Ack | Drop):
            return outcome
        intended = FinalStatus.DROPPED if isinstance(outcome, Drop) else FinalStatus.ACKED
        marked = trio.Event()

        async def mark(status: FinalStatus) -> None:
            # A dropped message earns no receipt: its broker may keep it as a dead letter, to be replayed.
            earned = receipt if unchanged and status is intended is FinalStatus.ACKED else None
            if status in _FINISHED and await self._mark(reference, delivery, content, earned):
                self._note_marked(delivery, reference)
            copies.settling = None  # this reference also keeps the object alive during the settlement
            marked.set()

        if after_transaction(
            delivery, mark, f"{self._where(reference)}: not marked as processed, so it may be republished"
        ):
            copies.settling = (delivery.id, marked, transaction_handle(delivery))
        else:
            await mark(intended)
        return outcome

    async def _postpone(
        self,
        reference: _Reference,
        message: Delivery[Any] | OutgoingMessage,
        delay: float,
        content: RecordContent | None = None,
    ) -> None:
        """Make `min_age` count from when the retry is due. On failure, warn. Cancellation: postponed or not."""
        try:
            if content or await self._find(reference, message):
                await self._call(partial(self._store.mark_sent, [reference.id], delay=delay), self._where(reference))
        except LinkError as error:
            log.warning("%s: %s: %s", self._where(reference), _NOT_POSTPONED, error)

    def _where(self, reference: _Reference) -> str:
        return f"outbox record {reference.id} for {reference.name!r} in table {self._table.table!r}"

    def _is_known(self, name: str) -> bool:
        return name in self._registered or name in self._names

    def _warn_misnamed(self, name: str, reason: str) -> None:
        if name not in self._misnamed:
            self._misnamed.add(name)
            log.warning(
                "outbox table %r: a message is tracked under the name %r, but %s, so its record is not marked and will "
                "be republished indefinitely; pass the record's name as tracked(handler, name=…)",
                self._table.table,
                name,
                reason,
            )

    def _reference(self, delivery: Delivery[Any]) -> _Reference | None:
        """Return None if the delivery is not tracked."""
        name = self._named.get(delivery.source, delivery.source)
        value = delivery.headers.get(self._header)
        if value is None or not self._is_known(name) or not _NUMBER.fullmatch(value):
            return None
        key = int(value)
        return _Reference(name, key) if -(2**63) <= key < 2**63 else None

    async def _find(self, reference: _Reference, message: Delivery[Any] | OutgoingMessage) -> RecordContent | None:
        """Read the message's record; None if this outbox has none. Raises `LinkError`. Cancellation: no effect."""
        record = await self._call(partial(self._store.read, reference.id), self._where(reference))
        if record is None:
            return None
        try:
            content = RecordContent(record, self._header)
        except ValueError:  # `republish` reports unreadable records
            return None
        matches = content.matches(message.body, message.headers, reads_headers=self._table.headers is not None)
        # The name column may ignore case. The statements that mark apply its real collation.
        if matches and name_of(record.name).casefold() != reference.name.casefold():
            self._warn_misnamed(reference.name, f"was recorded as {name_of(record.name)!r}")
            return None
        return content if matches else None

    def _completed(self, content: RecordContent, receipt: bytes) -> bool:
        """Tell whether the consumer with this receipt has completed the record."""
        if not content.record.processed:
            self._unstored.pop(content.fingerprint, None)
            return False
        if receipt in content.receipts or receipt in self._unstored.get(content.fingerprint, ()):
            return True
        if self._table.headers is None:
            self._warn_unstored("its OutboxTable names no headers column")
        return False

    async def _mark(
        self,
        reference: _Reference,
        message: Delivery[Any] | OutgoingMessage,
        content: RecordContent | None = None,
        receipt: bytes | None = None,
    ) -> bool:
        """Mark the message's record, which is read unless `content` is given. On failure, warn and return False.

        Cancellation: marked or not.
        """
        try:
            content = content or await self._find(reference, message)
            if content is None:
                return True
            refusal: OperationFailed | None = None
            if self._table.headers and self._table.processed_at:
                try:
                    if await self._mark_with_receipt(reference, message, content, receipt):
                        return True
                except OperationFailed as error:  # such as a column that is too short, or may not be updated
                    refusal = error
            await self._call(partial(self._store.mark_processed, *reference), self._where(reference))
        except LinkError as error:
            log.warning(
                "%s: not marked as processed, so it may be republished: %s",
                self._where(reference),
                error,
                extra=log_fields(None, message if isinstance(message, Delivery) else None),
            )
            return False
        if refusal is not None:
            self._warn_unstored(str(refusal))
        if receipt is not None and self._table.processed_at:
            self._unstored[content.fingerprint] = self._unstored.get(content.fingerprint, frozenset()) | {receipt}
            if len(self._unstored) > _REMEMBERED:
                self._unstored.popitem(last=False)
        return True

    async def _mark_with_receipt(
        self,
        reference: _Reference,
        message: Delivery[Any] | OutgoingMessage,
        content: RecordContent,
        receipt: bytes | None,
    ) -> bool:
        """Mark the record and update its receipts by compare-and-set. Return False if it still needs a plain mark.

        Cancellation: both are written, or neither.
        """
        for _ in range(_RECEIPT_TRIES):
            receipts = content.receipts_after(receipt)
            if receipts == content.receipts:
                break
            call = partial(
                self._store.mark_processed, *reference, headers=(content.record.headers, content.headers_with(receipts))
            )
            if await self._call(call, self._where(reference)):
                return True
            current = await self._find(reference, message)
            if current is None:
                return True
            content = current
        return False

    def _warn_unstored(self, reason: str) -> None:
        if not self._warned:
            self._warned = True
            log.warning(
                "outbox table %r cannot store which consumer completed a record (%s), so a duplicate is handled again "
                "after a restart or by another process; give the table a headers column that consumers may update",
                self._table.table,
                reason,
            )

    def _note_marked(self, delivery: Delivery[Any], reference: _Reference) -> None:
        if self._observing and len(self._marked) < _REMEMBERED:  # beyond the limit, the record is marked twice
            self._marked.add((delivery.source, delivery.id, reference))

    def observe(self, event: object) -> None:
        """See `Outbox.observe`. `Recorded` and `HandlerRaised` are recognized by their attributes."""
        entry = getattr(event, "entry", None)
        deliveries = getattr(event, "deliveries", ())
        self._observing = True
        failed = getattr(event, "delivery", None)
        delay = _retry_delay(getattr(event, "answer", None))
        # Half of the capacity is kept for marks, which matter more.
        if failed and delay is not None and len(self._pending) < _REMEMBERED / 2 and (found := self._reference(failed)):
            self._mark_later(None, failed, found, delay)
        if not isinstance(entry, Ended):
            return
        for delivery in deliveries:
            reference = self._reference(delivery)
            if reference is None:
                continue
            if (key := (delivery.source, delivery.id, reference)) in self._marked:
                self._marked.remove(key)
            elif entry.line in _FINISHED:
                self._mark_later(getattr(event, "subscription", None), delivery, reference)

    def _mark_later(
        self, subscription: str | None, delivery: Delivery[Any], reference: _Reference, delay: float | None = None
    ) -> None:
        if len(self._pending) >= _REMEMBERED:
            log.warning(
                "%s: not marked as processed (too many pending updates), so it will be republished; check that "
                "Outbox.run is running",
                self._where(reference),
                extra=log_fields(subscription, delivery),
            )
            return
        body = b"" if fingerprint_header(self._header) in delivery.headers else delivery.body  # kept only if needed
        self._pending[OutgoingMessage(body, dict(delivery.headers))] = (reference, delay)
        self.observed.set()

    async def mark_observed(self) -> None:
        """See `Outbox.mark_observed`."""
        if self.observed.is_set():  # otherwise a task may be waiting for this event
            self.observed = trio.Event()
        for message, (reference, delay) in list(self._pending.items()):
            await (self._mark(reference, message) if delay is None else self._postpone(reference, message, delay))
            self._pending.pop(message, None)
