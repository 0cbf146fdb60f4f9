"""The job log of `run --log-jobs` and `App.open(log_jobs=True)`: a line for each delivery of each handler call.

What a handler returns is only a request, which the broker may refuse. A line therefore has the delivery's final status
in the ledger, and is written once the call has ended and that status is known. Either can come first: a handler in a
thread runs on after its lease is lost.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

import attrs
import trio

from actors.events import Event, Recorded
from actors.reporting.calls import CALL_REPORT, when_call_ends
from actors.reporting.json_log import JOB_LOGGER
from actors.runtime import Instrument
from actors.subscription import AnyHandler, AnySubscription
from actors.supervision.stored_delay_relay import StoredDelayRelay
from settlement.delivery import Delivery
from settlement.groups import leaves
from settlement.ledger import Ended

__all__ = ["with_job_log"]

_SPLIT: Final = "split"
"""The outcome of a delivery whose batch has failed, and that gets a call of its own instead of a final status."""
_TEMPLATE: Final = "%s: delivery %s (attempt %d): %s after %.3f s%s"

_log: Final = logging.getLogger(JOB_LOGGER)
_Line: TypeAlias = tuple["_Call", Delivery[Any], str]
"""A call, one of its deliveries, and that delivery's outcome."""


@attrs.define(eq=False)
class _Call:
    """One handler call. It keeps no exception, because a traceback would keep the handler's variables.

    Attributes:
        subscription: The subscription's name.
        seconds: How long it ran.
        error_type: The class name of its failure, if it has one.
        ended: Whether its duration and failure are known.
        unwritten: The lines whose outcome is known, until the call has ended.
    """

    subscription: str
    seconds: float = 0.0
    error_type: str | None = None
    ended: bool = False
    unwritten: list[_Line] | None = None


class _JobLog(Instrument):
    """Times each call as an instrument, and learns each final status as an observer. It serves one runtime."""

    def __init__(self) -> None:
        self._calls: dict[Delivery[Any], _Call] = {}
        """The latest call of each delivery that has no final status yet."""
        self._standard_error = logging.StreamHandler()
        self._standard_error.setFormatter(logging.Formatter("%(asctime)s %(message)s"))

    def wrap(self, subscription: AnySubscription, handler: AnyHandler) -> AnyHandler:
        if isinstance(subscription.handler, StoredDelayRelay):  # It only moves jobs that are due, and runs none.
            return handler
        name = subscription.name
        clock: Callable[[], float] | None = None

        async def logged(argument: object) -> object:
            nonlocal clock
            if clock is None:  # `trio.current_time` would look it up twice per call
                clock = trio.lowlevel.current_clock().current_time
            call = self._begin(name)
            start = clock()
            try:
                return await handler(argument)
            finally:
                call.seconds = clock() - start
                when_call_ends(partial(self._end, call))

        return logged

    def _begin(self, subscription: str) -> _Call:
        """Note that the current worker is calling the handler."""
        call = _Call(subscription)
        # The handler's argument will not do. It is a decoded copy, and events have the original.
        for received in CALL_REPORT.get().worker.deliveries:
            if received.delivery in self._calls:
                self._conclude([received.delivery], _SPLIT)
            self._calls[received.delivery] = call
        return call

    def _end(self, call: _Call, failure: Exception | None) -> None:
        """Note how a call has ended, and write the lines that have waited for that."""
        call.ended = True
        if failure is not None:
            call.error_type = type(leaves(failure)[0]).__name__
        if call.unwritten:
            lines = call.unwritten
            call.unwritten = None
            self._write(lines)

    def observe(self, event: Event) -> None:
        """Take the final statuses from the ledger's entries."""
        if isinstance(event, Recorded) and isinstance(event.entry, Ended):
            self._conclude(event.deliveries, event.entry.line.name.lower())

    def _conclude(self, deliveries: Iterable[Delivery[Any]], outcome: str) -> None:
        """Give deliveries their outcome. Those for which the handler was never called get no line."""
        lines: list[_Line] = []
        for delivery in deliveries:
            call = self._calls.pop(delivery, None)
            if call is None:
                continue
            if call.ended:
                lines.append((call, delivery, outcome))
            else:
                call.unwritten = call.unwritten or []
                call.unwritten.append((call, delivery, outcome))
        self._write(lines)

    def _write(self, lines: Iterable[_Line]) -> None:
        """Pass lines to the application's log handlers, or to standard error if none of those takes INFO.

        The user has asked for these lines, so the levels of the logger's ancestors do not apply. This is decided anew
        each time, because an application may configure logging in its lifespan.
        """
        if _log.level > logging.INFO or _log.manager.disable >= logging.INFO:
            return
        _log.disabled = False  # dictConfig and fileConfig disable the loggers that exist already
        handle = _log.handle if _has_handler_for_info(_log) else self._standard_error.handle
        for record in _records(lines):
            handle(record)


def with_job_log(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of a `Runtime`, with the instrument and the observer that write the job log."""
    job_log = _JobLog()
    return {
        **options,
        # It is the outermost instrument, so that no other can delay or skip it.
        "instruments": [job_log, *options.get("instruments", ())],
        "observers": [job_log.observe, *options.get("observers", ())],
    }


def _has_handler_for_info(logger: logging.Logger) -> bool:
    """Return whether an INFO record of this logger reaches a handler that writes it."""
    for handler in logger.handlers:
        if handler.level <= logging.INFO and not isinstance(handler, logging.NullHandler):
            return True
    return logger.propagate and logger.parent is not None and _has_handler_for_info(logger.parent)


def _records(lines: Iterable[_Line]) -> Iterator[logging.LogRecord]:
    """Yield a record for each of the lines that are written together.

    Most of a record's cost is in looking up the time, the thread and the process. Later records copy those from the
    first, unless the application has a record factory of its own.
    """
    shared: dict[str, Any] | None = None
    for call, delivery, outcome in lines:
        arguments = _arguments(call, delivery, outcome)
        if shared is None:
            record = _log.makeRecord(JOB_LOGGER, logging.INFO, __file__, 0, _TEMPLATE, arguments, None)
            if logging.getLogRecordFactory() is logging.LogRecord:
                shared = vars(record).copy()
        else:
            record = object.__new__(logging.LogRecord)  # `copy.copy` is no faster than the constructor
            record.__dict__ = shared.copy()
            record.args = arguments
        # As `extra`, these would raise KeyError if the application's record factory had set one of them.
        vars(record).update(
            subscription=call.subscription,
            delivery_id=delivery.id,
            attempt=delivery.attempt,
            key=delivery.key,
            duration=call.seconds,
            outcome=outcome,
            error_type=call.error_type,
        )
        yield record


def _arguments(call: _Call, delivery: Delivery[Any], outcome: str) -> tuple[object, ...]:
    """Return the arguments of `_TEMPLATE`. The id and the key are users' text, so neither may break the line."""
    shown_id = delivery.id if delivery.id.isprintable() else repr(delivery.id)
    details = ""
    if delivery.key is not None:
        details += f", key {delivery.key!r}"
    if call.error_type is not None:
        details += f", error {call.error_type}"
    return call.subscription, shown_id, delivery.attempt, outcome, call.seconds, details
