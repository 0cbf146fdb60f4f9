"""Decides which queue carries each job, in production and in a test that replaces the app's broker."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from actors.supervision.pause_follower import PauseTable
from links.abc import Broker, JobQueue
from links.job import Job
from links.runtime import OPEN_BROKER, Replacement, adopt

Q = TypeVar("Q")


class Placement:
    """The queues of an app that runs on its own brokers.

    Attributes:
        broker: The broker of the jobs that name none.
        in_memory: Whether that is the broker of `App.in_memory`, which carries every job.
    """

    in_memory = False

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self._queues: dict[tuple[Job[Any], float | None], JobQueue] = {}

    def queue(self, job: Job[Any], lease: float | None = None) -> JobQueue:
        """Return a job's queue, whose source has a lease of `lease` seconds if that is given.

        Raises `ValueError` for an option that its transport lacks.
        """
        if (job, lease) not in self._queues:
            self._queues[job, lease] = self._choose_queue(job, lease)
        return self._queues[job, lease]

    def _choose_queue(self, job: Job[Any], lease: float | None) -> JobQueue:
        if self.in_memory:
            return self.broker.job_queue(job.name, None)
        broker = self.broker
        if job.broker is not None and not self.replaces(job.broker):
            broker = job.broker
        check_options(job, broker, job.options)
        source = self.moved(job.source, f"the source of job {job.name!r}")
        if lease is None:
            return broker.job_queue(job.name, source, **job.options)
        if "lease" not in broker.job_options:
            raise ValueError(
                f"job {job.name!r} cannot have lease={lease:g}, because {type(broker).__name__} has no lease that a "
                "handler can choose; remove the option, or give the job a SQL broker with Job(…, broker=…)"
            )
        return broker.job_queue(job.name, source, lease=lease, **job.options)

    def replaces(self, broker: Broker) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether a test has replaced this broker."""
        return False

    def moved(self, queue: Q, role: str) -> Q:
        """Move a source or publisher from a replaced broker to the test's broker. Return anything else unchanged.

        Raises `ValueError`, which begins with `role`, if the test's broker has no equivalent.
        """
        broker = getattr(queue, "broker", None)
        if not isinstance(broker, Broker) or not self.replaces(broker):
            return queue
        equivalent = adopt(self.broker, queue)
        if equivalent is None:
            raise ValueError(
                f"{role} is on {broker.name}, which this test replaces, and cannot be moved to "
                f"{self.broker.name}; nothing was published or received. Use app.in_memory(), or give the application "
                "the URL of a test server and use app.open() without broker="
            )
        return cast("Q", equivalent)

    def pauses(self, table: PauseTable | None) -> PauseTable | None:
        """Return the table of pauses to create and to follow, given the app's own."""
        return table

    @contextmanager
    def enforced(self) -> Generator[None, None, None]:
        """Keep the application's code from reaching any replaced broker during a block."""
        yield


class PlacementForTest(Placement):
    """The queues of an app whose `real` brokers a test has replaced. `jobs` are all that the app knows."""

    def __init__(self, broker: Broker, real: Iterable[Broker], jobs: Iterable[Job[Any]], *, in_memory: bool) -> None:
        super().__init__(broker)
        self.in_memory = in_memory
        jobs_in_memory = [*jobs] if in_memory else []
        replaced = [*real, *(job.broker for job in jobs_in_memory if job.broker is not None)]
        self._replacement = Replacement(replaced, broker, jobs_in_memory, self._note_refusal)
        self._unreported: RuntimeError | None = None

    def replaces(self, broker: Broker) -> bool:
        """Return whether the test has replaced this broker."""
        return self._replacement.covers(broker)

    def pauses(self, table: PauseTable | None) -> PauseTable | None:
        """Return the table on the test's broker, or None if it cannot move there. A test follows no other pauses."""
        if table is None or table.broker is self.broker:
            return table
        if self.replaces(table.broker):
            return cast("PauseTable | None", adopt(self.broker, table))
        return None

    @contextmanager
    def enforced(self) -> Generator[None, None, None]:
        """Keep the app's code from any replaced broker during a block, and raise at its end if a handler tried one."""
        with self._replacement.applied():
            yield
        self.raise_refusal()

    def raise_refusal(self) -> None:
        """Raise the error of a handler, hook or schedule that has tried to reach a replaced broker, if one has.

        The runtime only logs such an error, so the test could otherwise pass although that code did not work.
        """
        error = self._unreported
        self._unreported = None
        if error is not None:
            raise RuntimeError(f"a function of the app could not run in this test: {error}") from error

    def _note_refusal(self, error: RuntimeError) -> None:
        is_in_runtime = OPEN_BROKER.get() is not None
        if is_in_runtime:
            self._unreported = error


def check_options(job: Job[Any], broker: Broker, options: Iterable[str]) -> None:
    """Raise `ValueError` if the transport lacks one of these options."""
    if missing := [each for each in options if each not in broker.job_options]:
        raise ValueError(
            f"job {job.name!r} uses {' and '.join(missing)}, which {type(broker).__name__} does not support; nothing "
            "was published or received. Remove the option, or give the job a SQL broker with Job(…, broker=…)"
        )
