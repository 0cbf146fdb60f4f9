"""The result of `Runtime.health`."""

from __future__ import annotations

from typing import Literal

import attrs

__all__ = ["Health", "Problem"]


@attrs.frozen
class Problem:
    """An operation that is failing and being retried. `str(problem)` describes it.

    Attributes:
        name: The name of the subscription or broker.
        operation: What is failing, such as `"the link"`.
        cause: The latest error. Its text can come from a server, which may quote the data that it refused.
    """

    name: str
    operation: str
    cause: str

    def __str__(self) -> str:
        return f"{self.name}: {self.operation}: {self.cause}"


@attrs.frozen
class Health:
    """A snapshot of a runtime's health.

    Attributes:
        state: `"starting"` until every link has attached, then `"running"`, `"draining"` and `"stopped"`.
        ready: Whether the runtime is running, and every subscription is either attached or paused.
        problems: The operations that are failing.
    """

    state: Literal["starting", "running", "draining", "stopped"]
    ready: bool
    problems: tuple[Problem, ...] = ()

    @property
    def live(self) -> bool:
        """Whether the runtime has not stopped. This stays true during an outage, which a restart would not fix."""
        return self.state != "stopped"

    @property
    def degraded(self) -> bool:
        """Whether there are any `problems`."""
        return bool(self.problems)
