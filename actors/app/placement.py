"""Decides which queue carries each job, in production and in a test that replaces the app's broker."""

from collections.abc import Collection, Generator, Iterable, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, cast

import attrs

from links.abc import DEFAULT_LIMITS, Broker, JobQueue, LimitStore, PauseTable, Publisher, Source
from links.base.replacing import Replacement
from links.base.virtual_clock import due_time_by
from links.job import Job, set_roles
from links.local_limits import LocalLimitStore
from links.runtime import OPEN_BROKER
from settlement.delivery import OutgoingMessage
from settlement.outcomes import Duration


class Placement:
    """The queues of an app that runs on its own brokers.

    Attributes:
        broker: The broker of the jobs that name none.
        in_harness: Whether that is the broker of `App.testing`, which carries every job. No schedule runs by itself.
        in_memory: Whether it is also a `MemoryBroker`.
    """

    in_harness = False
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
        broker = self._broker_of(job)
        check_options(job, broker, job.options)
        source = self._source_of(job)
        if lease is None:
            return broker.job_queue(job.name, source, **job.options)
        if "lease" not in broker.job_options:
            raise ValueError(
                f"job {job.name!r} cannot have lease={lease:g}, because {type(broker).__name__} has no lease that a "
                "handler can choose; remove the option, or give the job a SQL broker with Job(…, broker=…)"
            )
        return broker.job_queue(job.name, source, lease=lease, **job.options)

    def _broker_of(self, job: Job[Any]) -> Broker:
        if job.broker is None or self.replaces(job.broker):
            return self.broker
        return job.broker

    def _source_of(self, job: Job[Any]) -> Source[Any] | None:
        return self.moved(job.source, f"the source of job {job.name!r}")

    def replaces(self, broker: Broker) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether a test has replaced this broker."""
        return False

    def moved[Q](self, queue: Q, role: str) -> Q:
        """Move a source or publisher from a replaced broker to the test's broker. Return anything else unchanged.

        Raises `ValueError`, which begins with `role`, if the test's broker has no equivalent.
        """
        broker = _broker_of(queue)
        if broker is None or not self.replaces(broker):
            return queue
        equivalent = self.broker.adopt(queue)
        if equivalent is None:
            raise ValueError(
                f"{role} is on {broker.name}, which this test replaces, and cannot be moved to "
                f"{self.broker.name}; nothing was published or received. Use app.testing(), or give the application "
                "the URL of a test server and use app.open() without broker="
            )
        return cast("Q", equivalent)

    def pauses(self, table: PauseTable | None) -> PauseTable | None:
        """Return the table of pauses to create and to follow, given the app's own."""
        return table

    def limits(self, store: LimitStore | None) -> LimitStore | None:
        """Return the store for limits without keys, given that of the app's `limits=`. Return None if there is none."""
        return store or self.broker.limit_store(DEFAULT_LIMITS)

    @contextmanager
    def enforced(self) -> Generator[None]:
        """Keep the application's code from reaching any replaced broker during a block."""
        yield


class PlacementForTest(Placement):
    """The queues of an app whose `real` brokers a test has replaced. `insert` refuses the `jobs_in_memory`."""

    def __init__(self, broker: Broker, real: Iterable[Broker], jobs_in_memory: Iterable[Job[Any]] = ()) -> None:
        super().__init__(broker)
        self._replacement = Replacement([*real], broker, [*jobs_in_memory], self._note_refusal)
        self._unreported: RuntimeError | None = None
        self._own_limits = LocalLimitStore(broker, DEFAULT_LIMITS)

    def replaces(self, broker: Broker) -> bool:
        """Return whether the test has replaced this broker."""
        return self._replacement.covers(broker)

    def pauses(self, table: PauseTable | None) -> PauseTable | None:
        """Return the table on the test's broker, or None if it cannot move there. A test follows no other pauses."""
        if table is None or table.broker is self.broker:
            return table
        if self.replaces(table.broker):
            return cast("PauseTable | None", self.broker.adopt(table))
        return None

    def limits(self, store: LimitStore | None) -> LimitStore:
        """Return the store on the test's broker. If the limits cannot move there, the test keeps them to itself."""
        if store is None:
            return self.broker.limit_store(DEFAULT_LIMITS) or self._own_limits
        if store.broker is self.broker or self.replaces(store.broker):
            return self.broker.limit_store(store.name) or self._own_limits
        return self._own_limits

    @contextmanager
    def enforced(self) -> Generator[None]:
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


class PlacementInHarness(PlacementForTest):
    """The queues of an app under `App.testing`, which are all on the test's broker.

    `real` are the brokers that it replaces, and `jobs` are those that the app knows.

    Attributes:
        tested: The test's view of that broker.
        clock: The test's date and time.
        in_production: The queues that the test replaces. They are only asked what they would refuse.
    """

    in_harness = True

    def __init__(
        self,
        broker: Broker,
        in_production: Placement,
        real: Sequence[Broker],
        jobs: Collection[Job[Any]],
        *,
        in_memory: bool,
    ) -> None:
        tested = broker.queues_for_test()
        if tested is None:
            raise ValueError(
                f"app.testing() cannot use {type(broker).__name__}, whose delays cannot be skipped and whose messages "
                "cannot be read without delivering them; pass a SqlBroker or no broker, or use app.open(broker=…)"
            )
        of_jobs = [job.broker for job in jobs if job.broker is not None]
        super().__init__(broker, [*real, *of_jobs], jobs if in_memory else ())
        self.tested = tested
        self.clock = self._replacement.clock
        self.in_memory = in_memory
        self.in_production = in_production
        self._known = {job.name: job for job in jobs}

    def _choose_queue(self, job: Job[Any], lease: float | None) -> JobQueue:
        real = self.in_production.queue(job, lease)
        if self.in_memory:
            is_ordered = "ordered" in job.options or real.source.is_ordered
            flags = {"fair": "fair" in job.options, "ordered": is_ordered, **set_roles(job)._asdict()}
            options = {name: each for name, each in {**flags, "tracked": job.options.get("tracked")}.items() if each}
            return self.broker.job_queue(job.name, None, **options)
        if job.name not in self._known:
            self._replacement.refuse(
                f"the app does not know job {job.name!r}, so this test has neither created nor checked its table, and "
                "nothing was read or written there; call app.add(job) for each job that the app only publishes"
            )
        queue = super()._choose_queue(job, lease)
        return attrs.evolve(queue, source=self.tested.polled_often(queue.source))

    def rehearse(self, job: Job[Any], message: OutgoingMessage, delay: Duration | None, due: datetime | None) -> None:
        """Raise `ValueError` or `PublishNotAccepted` if the job's real broker would refuse a message."""
        publisher = self.in_production.queue(job).publisher
        if publisher.broker is self.broker:
            return
        when = due_time_by(self.clock, delay, due)
        if isinstance(when, datetime):  # The test may have set another date.
            when = max((when - self.tested.current_time()).total_seconds(), 0.0)
        publisher.rehearse(attrs.evolve(message, deliver_after=when))

    def source_for(self, source: Source[Any]) -> Source[Any] | None:
        """Return what stands in for the source of an added subscription, or None if the test cannot follow it."""
        if self.in_memory:
            name = self.name_in_memory(source.broker, source.name)
            if name in self._known:
                return self.queue(self._known[name]).source
            return self.broker.job_queue(name, None, ordered=source.is_ordered).source
        adopted = cast("Source[Any] | None", self.broker.adopt(source))
        try:
            return None if adopted is None else self.tested.polled_often(adopted)
        except ValueError:
            return None

    def publisher_for(self, publisher: Publisher, role: str) -> Publisher:
        """Return what stands in for the target of an added schedule. Raises `ValueError`, which begins with `role`."""
        if self.in_memory:
            return self.broker.publisher(self.name_in_memory(publisher.broker, publisher.name))
        return self.moved(publisher, role)

    def name_in_memory(self, broker: Broker, name: str) -> str:
        """Return the name of the in-memory queue that stands in for a queue of a real broker."""
        for job in self._known.values():
            real = self.in_production.queue(job)
            if real.source.broker is broker and name == real.source.name:
                return job.name
            if real.source.broker is broker and name == real.dead_letter:
                return str(self.queue(job).dead_letter)
        return f"{name} on {broker.name}" if name in self._known else name

    def _source_of(self, job: Job[Any]) -> Source[Any] | None:
        """Return a job's own source on the test's broker. A job of another transport gets a standard table instead."""
        if job.source is None:
            return None
        return cast("Source[Any] | None", self.broker.adopt(job.source))

    def _broker_of(self, job: Job[Any]) -> Broker:  # noqa: ARG002 -- it carries every job
        return self.broker

    def pauses(self, table: PauseTable | None) -> None:
        """Return None, because a pause would keep the test from finishing."""

    def limits(self, store: LimitStore | None) -> LimitStore:  # noqa: ARG002 -- no test uses it
        """Return a store of the test's own, so that it never waits for what another test has left."""
        return self._own_limits


def check_options(job: Job[Any], broker: Broker, options: Iterable[str]) -> None:
    """Raise `ValueError` if the transport lacks one of these options."""
    if "tracked" in job.options and "tracked" not in broker.job_options:
        raise ValueError(
            f"job {job.name!r} is tracked, which {type(broker).__name__} does not support, because a broker can expire "
            "or dead-letter a message unseen; nothing was published or received. Give this job a database with "
            "TrackedJob(…, broker=SqlBroker(…)), or declare a plain Job"
        )
    if missing := [each for each in options if each not in broker.job_options]:
        raise ValueError(
            f"job {job.name!r} uses {' and '.join(missing)}, which {type(broker).__name__} does not support; nothing "
            "was published or received. Remove the option, or give the job a SQL broker with Job(…, broker=…)"
        )


def _broker_of(queue: object) -> Broker | None:
    return queue.broker if isinstance(queue, Source | Publisher) else None
