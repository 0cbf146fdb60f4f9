"""What RabbitMQ and Artemis record in a message that they move to a dead-letter queue.

A copy of such a message inherits the record. A dead letter that the library publishes therefore notes the record that
it inherited, so that only a later one is taken for the reason why the message is where it is.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final, cast

import attrs

from links.amqp.wire.editing import with_entries
from links.amqp.wire.sections import MESSAGE_ANNOTATIONS, annotation_offsets, split
from links.amqp.wire.typed import decode_value, encode_value
from links.amqp.wire.values import Undecodable, symbol
from settlement.failures import FailureRecord

__all__ = ["DEATH_RECORDS", "Death", "death_of", "with_deaths_inherited"]

_INHERITED: Final = "x-opt-inherited-death"
_AMQP: Final = ("x-opt-ORIG-QUEUE", "x-opt-ORIG-ADDRESS", "x-opt-ORIG-MESSAGE-ID", "x-opt-ACTUAL-EXPIRY")
"""Artemis's annotations."""
_CORE: Final = ("_AMQ_ORIG_QUEUE", "_AMQ_ORIG_ADDRESS", "_AMQ_ORIG_MESSAGE_ID", "_AMQ_ACTUAL_EXPIRY")
"""The same as application properties, in a message that was published with Artemis's own protocol."""
DEATH_RECORDS: Final = ("x-opt-deaths", "x-first-death-", "x-last-death-", *_AMQP, *_CORE, _INHERITED)
"""The prefixes of the annotations and application properties that make up the records."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)


@attrs.frozen
class Death:
    """One move by the broker.

    Attributes:
        queue: The queue that the message left. On Artemis, `address::queue` if the two differ.
        serial: Tells this move from others: its time on RabbitMQ, and the id of the moved message on Artemis.
        time: When the message was moved, if the broker tells.
        failed: Whether a consumer caused the move. Otherwise the message expired or was pushed out.
        route: The exchange and routing key with which the message had reached `queue`, on RabbitMQ.
    """

    queue: str
    serial: int
    time: datetime | None
    failed: bool
    route: tuple[str, str] | None = None


def death_of(raw: bytes, failure: FailureRecord | None) -> Death | None:
    """Return the move that made a message a dead letter, or None if there is none or `failure` is the cause.

    The latest failure counts. An expiry counts only if nothing failed, because delay and retry queues cause them too.
    """
    records = _records(raw)
    inherited = records.get(_INHERITED)
    deaths = _deaths(records)
    serials = [each.serial for each in deaths]
    deaths = deaths[: serials.index(inherited)] if inherited in serials else deaths
    death = next((each for each in deaths if each.failed), None)
    if death is None:
        return deaths[0] if deaths and failure is None else None
    if inherited is None and failure and failure.time.tzinfo and death.time and death.time < failure.time:
        return None  # published by a program that does not note what it inherits
    return death


def with_deaths_inherited(raw: bytes) -> bytes:
    """Note in a copy that the moves on record are those of its original. A malformed message is left unchanged."""
    with suppress(Undecodable):
        if deaths := _deaths(_records(raw)):
            return with_entries(raw, MESSAGE_ANNOTATIONS, {symbol(_INHERITED): encode_value(deaths[0].serial)})
    return raw


def _records(raw: bytes) -> dict[str, Any]:
    offsets = annotation_offsets(raw)
    with suppress(Undecodable):
        found = {name: decode_value(raw, at) for name, at in offsets.items() if name.startswith(DEATH_RECORDS)}
        return {**split(raw).application_properties, **found} if _CORE[0].encode() in raw else found
    return {}


def _deaths(records: dict[str, Any]) -> list[Death]:
    """Return the moves, latest first. Producers can set these values too, so malformed ones are left out."""
    if isinstance(records.get("x-opt-deaths"), list):
        return sorted(filter(None, map(_rabbitmq_death, records["x-opt-deaths"])), key=lambda each: -each.serial)
    return [*filter(None, (_artemis_death(*map(records.get, names)) for names in (_AMQP, _CORE)))][:1]


def _artemis_death(queue: object, address: object, serial: object, expiry: object) -> Death | None:
    if not isinstance(queue, str) or not isinstance(address, str):
        return None
    address = address.partition("::")[0]
    name = queue if queue == address else f"{address}::{queue}"
    return Death(name, int(serial) if isinstance(serial, int) else 0, _time(expiry), failed=expiry is None)


def _rabbitmq_death(entry: object) -> Death | None:
    match cast("Any", entry):
        case {
            "queue": str(queue),
            "reason": str(reason),
            "last-time": int(time),
            "exchange": str(exchange),
            "routing-keys": [str(key), *_],
        }:
            return Death(queue, int(time), _time(time), reason not in ("expired", "maxlen"), (exchange, key))
        case _:
            return None


def _time(milliseconds: object) -> datetime | None:
    with suppress(OverflowError):
        return _EPOCH + timedelta(milliseconds=int(milliseconds)) if isinstance(milliseconds, int) else None
    return None
