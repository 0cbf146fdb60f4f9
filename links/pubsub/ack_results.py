"""Split ack IDs into requests, and derive each ID's result from the response. No I/O.

With exactly-once delivery, a failed call lists the ack IDs that failed and why. All other IDs succeeded
(https://cloud.google.com/pubsub/docs/exactly-once-delivery).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Final

import attrs

from links.abc import Verdict
from links.errors import LeaseLost, NotApplied, SettlementUnknown

__all__ = ["MAX_IDS", "NOT_SENT", "WEATHER", "Answer", "Failure", "answers", "chunks", "verdict"]

MAX_IDS: Final = 2_500
"""Maximum number of ack IDs per request."""
_MAX_BYTES: Final = 480 * 1024
"""Maximum size of the ack IDs per request, including encoding overhead. Pub/Sub's limit is 512 KiB."""
_PER_ID: Final = 4
_PERMANENT: Final = "PERMANENT_FAILURE_"
_TRANSIENT: Final = "TRANSIENT_FAILURE_"
NOT_SENT: Final = "NOT_SENT"
"""A status code added by this library: the request was not sent because there was no connection."""
_UNHEARD: Final = frozenset({"ABORTED", "CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE", "UNKNOWN"})
"""Status codes after which the call may still have taken effect."""
WEATHER: Final = _UNHEARD | {"DATA_LOSS", NOT_SENT, "RESOURCE_EXHAUSTED"}
"""Status codes after which a retry may succeed."""
_MALFORMED: Final = "INVALID_ARGUMENT"


class Answer(Enum):
    """The result for one ack ID.

    Attributes:
        DONE: The request was accepted. Only exactly-once delivery guarantees that it took effect.
        TRY_AGAIN: The request failed or its result is unknown. A retry may succeed.
        REFUSED: The ack ID has expired or is invalid.
        FAILED: The request failed, and an immediate retry would also fail.
    """

    DONE = "done"
    AGAIN = "again"
    REFUSED = "refused"
    FAILED = "failed"


@attrs.frozen
class Failure:
    """The status of a failed call.

    Attributes:
        code: The name of the gRPC status code, such as "UNAVAILABLE".
        reason: The error text.
        ids: The failure reason for each ack ID that the response lists.
    """

    code: str
    why: str = ""
    ids: Mapping[str, str] = attrs.Factory(dict[str, str])

    @property
    def unheard(self) -> bool:
        """Whether the call may have taken effect despite the error."""
        return self.code in _UNHEARD and not self.ids

    @property
    def malformed(self) -> bool:
        """Whether Pub/Sub rejected an ack ID as invalid without identifying it."""
        return self.code == _MALFORMED and not self.ids

    def __str__(self) -> str:
        return f"{self.code}: {self.why}" if self.why else self.code


def answers(ids: Sequence[str], failure: Failure | None) -> list[Answer]:
    """Return the result for each ack ID, in order. `failure` is None if the call succeeded."""
    if failure is None:
        return [Answer.DONE] * len(ids)
    if failure.ids:
        return [_of(failure.ids.get(each)) for each in ids]
    if failure.malformed and len(ids) == 1:
        return [Answer.REFUSED]
    return [Answer.AGAIN if failure.code in WEATHER else Answer.FAILED] * len(ids)


def _of(reason: str | None) -> Answer:
    if reason is None:
        return Answer.DONE
    if reason.startswith(_TRANSIENT):
        return Answer.AGAIN
    return Answer.REFUSED if reason.startswith(_PERMANENT) else Answer.FAILED


def verdict(answer: Answer, why: Failure, *, unheard: bool) -> Verdict:
    """Convert a final result to a verdict. `ambiguous` means that a response for this ack ID was lost."""
    match answer:
        case Answer.DONE:
            return None
        case Answer.REFUSED if unheard:
            return SettlementUnknown(
                f"the first response was lost and Pub/Sub refused the retry ({why}); either the first request "
                "succeeded or the message will be redelivered"
            )
        case Answer.REFUSED:
            return LeaseLost(
                f"Pub/Sub refused the ack ID as expired or invalid ({why}); the message may be redelivered"
            )
        case Answer.AGAIN if unheard and not why.ids:
            return SettlementUnknown(
                f"Pub/Sub did not confirm the request in time ({why}); the message may be redelivered"
            )
        case _:
            return NotApplied(str(why))


def chunks(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split the ack IDs, in order, into the largest chunks that fit in a request."""
    start, size = 0, 0
    for index, each in enumerate(ids):
        cost = len(each) + _PER_ID
        if index > start and (index - start == MAX_IDS or size + cost > _MAX_BYTES):
            yield ids[start:index]
            start, size = index, 0
        size += cost
    if start < len(ids):
        yield ids[start:]
