"""What goes wrong with an embedded service, where a test asks for it. Pure."""

from __future__ import annotations

from collections import defaultdict, deque

import attrs

__all__ = ["Fault", "Faults"]


@attrs.frozen
class Fault:
    """How one call fails.

    Attributes:
        code: A status code's name, such as `UNAVAILABLE`.
        carried_out: The call has its effect, and its answer is lost.
    """

    code: str
    carried_out: bool = False


class Faults:
    """Set it at any time; it holds from then on.

    Attributes:
        denied: Methods that nobody may call (`PERMISSION_DENIED`), by their names, such as `GetSubscription`.
        transient: So many ids, of those that are acknowledged or modified under exactly-once delivery, fail for now.
        stream_life: Seconds after which each stream ends, `UNAVAILABLE`; None: it does not.
        per_response: Messages of one response of a stream, at most.
        mute: Methods that give no answer, by their names.
    """

    def __init__(self) -> None:
        self.denied: set[str] = set()
        self.transient = 0
        self.stream_life: float | None = None
        self.per_response = 1_000
        self.mute: set[str] = set()
        self._faults: defaultdict[str, deque[Fault]] = defaultdict(deque)

    def fail(self, method: str, code: str = "UNAVAILABLE", *, times: int = 1, carried_out: bool = False) -> None:
        """Let the next calls of a method fail, such as `Acknowledge`."""
        self._faults[method].extend([Fault(code, carried_out)] * times)

    def fault(self, method: str) -> Fault | None:
        """How this call fails; None: it does not."""
        if method in self.denied:
            return Fault("PERMISSION_DENIED")
        faults = self._faults.get(method)
        return faults.popleft() if faults else None

    def failing(self, ids: list[str]) -> list[str]:
        """Those of these ids that fail for now."""
        failing = ids[: self.transient]
        self.transient -= len(failing)
        return failing
