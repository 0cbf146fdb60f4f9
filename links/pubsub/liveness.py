"""Decide whether a connection or a stream works. No I/O; callers pass the time.

A quiet subscription and a dead connection look alike, so only an unanswered question counts as silence: a heartbeat on
a stream, or a probe on a connection. Time in which this process did not run is no evidence against the server.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

import attrs

from links.pubsub.ack_results import NOT_SENT, Failure

__all__ = ["MUTE_AFTER", "PROBE_TIMEOUT", "Step", "StreamRecord", "ends_session", "next_step"]

PROBE_TIMEOUT: Final = 10
"""Seconds for which a probe may be unanswered before its connection is replaced."""
_SLOWEST_LINK: Final = 25_000
"""Bytes per second."""
_PROBE_AFTER_CALL: Final = 2
"""Seconds without any response after which a connection is probed while a call waits."""
_PROBE_AFTER_STREAM: Final = 12
"""The same while only streams are open. A service that answers heartbeats is never quiet for that long."""

MUTE_AFTER: Final = 15.0
"""Seconds within which Pub/Sub answers a heartbeat, according to Google's clients."""
_LONGEST_STEP: Final = 2.0
"""The most seconds that count between two reviews of a stream. The process was blocked or frozen for the rest."""
_HEALTHY_AFTER: Final = 1.0
"""Seconds for which a stream without messages must last in order to count as working."""
_MAX_IDLE_OUTAGE: Final = 20.0
"""Seconds of failing streams after which a link that holds no message ends. It must end before the runtime takes an
idle minute for progress, or the failures would never count towards `outage_timeout`."""


class Step(Enum):
    """What to do about a connection that has been quiet.

    Attributes:
        WAIT: Nothing yet.
        PROBE: Send a probe.
        REPLACE: Give it up, and open another.
    """

    WAIT = "wait"
    PROBE = "probe"
    REPLACE = "replace"


def next_step(quiet: int, probed_at: int | None, *, calling: bool, largest: int) -> Step:
    """Decide after `quiet` seconds without a response. `probed_at` is the value that `quiet` had at the probe.

    The probe may have to wait behind the `largest` request in progress, which has that many bytes.
    """
    if probed_at is not None:
        return Step.REPLACE if quiet - probed_at >= PROBE_TIMEOUT + largest // _SLOWEST_LINK else Step.WAIT
    return Step.PROBE if quiet >= (_PROBE_AFTER_CALL if calling else _PROBE_AFTER_STREAM) else Step.WAIT


@attrs.define
class StreamRecord:
    """What one stream has shown.

    Attributes:
        reviewed_at: The time of the latest review, or None until the stream has been opened.
        age: The seconds from its opening to the latest review.
        responded: Whether it has sent any response.
        delivered: Whether it has sent messages.
        unanswered: The seconds for which a heartbeat has been unanswered, or None if none is.
        silent: Whether it was aborted because it or its connection had stopped answering.
    """

    reviewed_at: float | None = None
    age: float = 0.0
    responded: bool = False
    delivered: bool = False
    unanswered: float | None = None
    silent: bool = False

    def review(self, now: float) -> None:
        """Account for the time since the previous review."""
        if self.reviewed_at is not None:
            elapsed = now - self.reviewed_at
            self.reviewed_at = now
            self.age += elapsed
            if self.unanswered is not None:
                self.unanswered += min(elapsed, _LONGEST_STEP)

    @property
    def mute(self) -> bool:
        """Whether the answer to a heartbeat is overdue."""
        return self.unanswered is not None and self.unanswered > MUTE_AFTER

    def worked(self, failure: Failure | None, *, replaced: bool) -> bool:
        """Return whether this stream, which has ended, was healthy. `replaced` means that the link ended it."""
        if self.silent or (failure is not None and failure.code == NOT_SENT):
            return False
        if self.delivered or (replaced and (failure is None or failure.code == "CANCELLED")):
            return True
        if failure is None:
            return self.age > _HEALTHY_AFTER
        routine = failure.code == "UNAVAILABLE"  # how Pub/Sub ends a healthy stream
        return self.responded and self.age > (_HEALTHY_AFTER if routine else MUTE_AFTER)

    def shows_recovery(self, failed: StreamRecord, *, answers_heartbeats: bool) -> bool:
        """Return whether this open stream has got clearly further than the one that `failed` before it."""
        if self.delivered or (self.responded and (failed.silent or not failed.responded)):
            return True
        outlived = self.age > max(_HEALTHY_AFTER, 0.0 if failed.silent else 2 * failed.age)
        return outlived and (self.responded or not answers_heartbeats)


def ends_session(failure: Failure | None, failing_for: float, *, holding: bool, lease: float) -> bool:
    """Return whether a link whose streams keep failing should end, which makes its subscription unready.

    Ending cancels handlers and delays, so a link that is `holding` messages waits for as long as their leases may last.
    """
    if holding:
        return failing_for > lease
    return (failure is not None and failure.code == NOT_SENT) or failing_for > _MAX_IDLE_OUTAGE
