"""What the service's answer says of each acknowledgement in one call, and how many go into a call. Pure.

Under exactly-once delivery a failed call names the ids that failed, and why; those that it does not name were carried
out (https://cloud.google.com/pubsub/docs/exactly-once-delivery).
"""
# P-4.1; DESIGN 6

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Final

import attrs

from links.abc import Verdict
from links.errors import LeaseLost, NotApplied, SettlementUnknown

__all__ = ["MAX_IDS", "NOT_SENT", "WEATHER", "Answer", "Failure", "answers", "chunks", "verdict"]

MAX_IDS: Final = 2_500
"""Ids of one call, at most."""
_MAX_BYTES: Final = 480 * 1024
"""Bytes of ids in one call, at most: the service takes 512 KiB, and each id costs a few bytes more than its length."""
_PER_ID: Final = 4
_PERMANENT: Final = "PERMANENT_FAILURE_"
_TRANSIENT: Final = "TRANSIENT_FAILURE_"
NOT_SENT: Final = "NOT_SENT"
"""A code of our own: there was no connection, so the service has heard nothing."""
_UNHEARD: Final = frozenset({"ABORTED", "CANCELLED", "DEADLINE_EXCEEDED", "INTERNAL", "UNAVAILABLE", "UNKNOWN"})
"""Codes behind which the call may have been carried out."""
WEATHER: Final = _UNHEARD | {"DATA_LOSS", NOT_SENT, "RESOURCE_EXHAUSTED"}
"""Codes that a later call may not meet."""
_MALFORMED: Final = "INVALID_ARGUMENT"


class Answer(Enum):
    """What became of one id.

    Attributes:
        DONE: It was carried out, or taken for it (without exactly-once nobody says more).
        AGAIN: It was not, or nobody knows; the same call may succeed later.
        REFUSED: It was not: the id is no more ours.
        FAILED: It was not, and would not be by another call now.
    """

    DONE = "done"
    AGAIN = "again"
    REFUSED = "refused"
    FAILED = "failed"


@attrs.frozen
class Failure:
    """How a call failed.

    Attributes:
        code: The status code's name, such as "UNAVAILABLE".
        why: The service's own words.
        ids: By id, what is said of it; empty where the answer names none.
    """

    code: str
    why: str = ""
    ids: Mapping[str, str] = attrs.Factory(dict[str, str])

    @property
    def unheard(self) -> bool:
        """May it have been carried out all the same?"""
        return self.code in _UNHEARD and not self.ids

    @property
    def malformed(self) -> bool:
        """Is one of the ids none, and the service does not say which?"""
        return self.code == _MALFORMED and not self.ids

    def __str__(self) -> str:
        return f"{self.code}: {self.why}" if self.why else self.code


def answers(ids: Sequence[str], failure: Failure | None) -> list[Answer]:
    """One for each id, in their order. None: the call has succeeded."""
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
    """What the runtime is told at the end; `unheard`: the answer to an earlier call for the same id was lost."""
    match answer:
        case Answer.DONE:
            return None
        case Answer.REFUSED if unheard:
            return SettlementUnknown(f"refused ({why}), and the answer before that one was lost: it may have been done")
        case Answer.REFUSED:
            return LeaseLost(f"the service refused the ack id: {why}")
        case Answer.AGAIN if unheard and not why.ids:
            return SettlementUnknown(f"no answer came in time: {why}")
        case _:
            return NotApplied(str(why))


def chunks(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    """The ids in their order, as many by one call as the service takes."""
    start, size = 0, 0
    for index, each in enumerate(ids):
        cost = len(each) + _PER_ID
        if index > start and (index - start == MAX_IDS or size + cost > _MAX_BYTES):
            yield ids[start:index]
            start, size = index, 0
        size += cost
    if start < len(ids):
        yield ids[start:]
