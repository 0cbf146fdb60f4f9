"""`App.testing` and the real brokers agree on what they accept, on the order, and on the ids."""

import uuid
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
import trio

from actors import App, Job
from links.errors import PublishNotAccepted
from links.sql import SqlBroker
from settlement import DeadLetter, RetryAfter
from tests.support.own_tables import Site
from tests.support.rabbitmq_fixtures import rabbit_of, version_marks
from tests.support.sql_variants import BACKENDS, Backend
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow

YEAR = 365 * 86400
DECLARATIONS = [(), ("ordered",), ("priority",), ("fair",), ("unique_key",), ("ordered", "unique_key")]
USUAL = {
    "key": [None, "a", "a", "b", "A"],
    "headers": [{}, {"trace": b"1"}, {"message-id": b"order-1"}],
    "priority": [None, -2, 0, 3],
    "unique_key": [None, None, "u", "v"],
}
UNUSUAL = [
    *({"key": key} for key in ("k" * 255, "k" * 256, "k" * 1025, "nul\0", "\ud800", 7)),
    *({"headers": {"h": value}} for value in (b"x" * 1024, b"x" * 2000, b"\xff\xfe", b"\0", "text")),
    *({"headers": {name: b"1"}} for name in ("n" * 300, "nul\0", "\ud800", "google")),
    {"headers": {f"h{number}": b"1" for number in range(101)}},
    *({"priority": priority} for priority in (4, 5, 100, -27, -28, 2**31, 1.5)),
    *({"delay": delay} for delay in (0.05, 9 * YEAR, 11 * YEAR, -1)),
    *({"due": datetime.now(UTC) + timedelta(seconds=ahead)} for ahead in (-60, 11 * YEAR)),
    *({"unique_key": key} for key in ("w", "w" * 256)),
    *({"size": size} for size in (11_000_000, 17_000_000)),
]
"""Values on both sides of each broker's limits."""
BROKERS = [
    *(each for each in BACKENDS if "lease" in str(each.id)),
    pytest.param("rabbitmq", marks=[pytest.mark.amqp, pytest.mark.servers, *version_marks("4.3")]),
    pytest.param("pubsub", marks=pytest.mark.pubsub),
]


@pytest.fixture
def prefix():
    return f"job{uuid.uuid4().hex[:8]}_"


@pytest.fixture(params=BROKERS)
def server(request, prefix):
    """An async context manager that yields a real broker."""

    @asynccontextmanager
    async def serving(url):
        if request.param == "pubsub":
            from links.pubsub import EmbeddedPubSub, PubSubBroker  # noqa: PLC0415 -- it needs an extra

            async with EmbeddedPubSub().serve() as address:
                yield PubSubBroker("test-project", emulator=address)
        elif request.param == "rabbitmq":
            from links.amqp import AmqpBroker  # noqa: PLC0415 -- it needs an extra

            yield AmqpBroker(url)
        else:
            yield SqlBroker(url, poll_interval=0.05)

    if request.param == "rabbitmq":
        with rabbit_of("4.3", "quorum") as rabbit:
            rabbit.deletes(*(f"{prefix}{number}{end}" for number in range(len(DECLARATIONS)) for end in ("", ".dead")))
            yield serving(rabbit.url)
    elif request.param == "pubsub":
        yield serving(None)
    else:
        yield serving(Site(Backend.of(request.param, 1, request).create()).url)


def publishes_of(jobs, random):
    """Return pairs of a job and the options of a publish. Each unusual value comes once, where it can be accepted."""
    publishes = []
    for job in jobs * 10:
        names = [name for name in USUAL if name in ("key", "headers") or name in job.options]
        publishes.append((job, {name: random.choice(USUAL[name]) for name in names}))
    for options in UNUSUAL:
        (name,) = options
        publishes.append((next((job for job in jobs if name in job.options), jobs[0]), options))
        if name != "size":
            publishes.append((random.choice(jobs), {"key": "c", **options}))
    random.shuffle(publishes)
    return publishes


class Run:
    """An app that publishes everything before its first delivery, and then records what happens."""

    def __init__(self, broker, jobs, publishes, failing):
        self.app = App(broker, lifespan=self._publishing)
        self.results = {}
        self.calls = []
        self._publishes = publishes
        self._failing = failing
        for job in jobs:
            with suppress(ValueError):  # The broker lacks an option, so the job's publishes must be refused too.
                self.app.handle(job, concurrency=3 if "ordered" in job.options else 1)(self._handle)

    @asynccontextmanager
    async def _publishing(self):
        for number, (job, given) in enumerate(self._publishes):
            options = dict(given)
            message = number, "x" * options.pop("size", 0)
            try:
                result = await self.app.publish(job, message, **options)
            except (ValueError, TypeError, PublishNotAccepted) as error:
                result = next(kind for kind in (ValueError, TypeError, PublishNotAccepted) if isinstance(error, kind))
            self.results[number, str([*job.options]), ascii(given)[:60]] = result
        yield

    async def _handle(self, delivery):
        number, _ = delivery.message
        self.calls.append((number, delivery.attempt, delivery.id))
        return RetryAfter(0.05) if number in self._failing and delivery.attempt == 1 else None

    def order(self):
        """Return the sequences of calls whose order is promised: those of an ordered key, and those by priority."""
        sequences = defaultdict(list)
        for number, attempt, _ in self.calls:
            job, options = self._publishes[number]
            if "ordered" in job.options and options.get("key") is not None:
                sequences[job.name, options["key"]].append((number, attempt))
            elif "priority" in job.options and attempt == 1 and options.keys().isdisjoint({"delay", "due"}):
                sequences[job.name].append(number)
        return sequences

    def ids(self):
        """Return the groups of calls that have had the same id in one queue."""
        groups = defaultdict(set)
        for number, attempt, delivery_id in self.calls:
            job, _ = self._publishes[number]
            groups[job.name, delivery_id].add((number, attempt))
        return sorted(map(sorted, groups.values()))


def test_two_jobs_share_ids_in_a_test_as_they_do_in_a_database(tmp_path):
    def ids_on(broker):
        app, ids = App(SqlBroker(f"sqlite:///{tmp_path}/real.db")), []
        jobs = [Job(name, int) for name in ("charge", "refund")]
        for job in jobs:
            app.handle(job)(lambda delivery: ids.append(delivery.id))
        with app.testing(broker=broker) as test:
            for job in jobs:
                test.publish(job, 1)
            test.finished()
        return ids

    assert ids_on(None) == ids_on(SqlBroker(f"sqlite:///{tmp_path}/test.db")) == ["1", "1"]


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 3))])
async def test_a_test_and_the_real_broker_agree(server, prefix, seed):
    random = Random(seed)  # noqa: S311 -- reproducible
    jobs = [
        Job(f"{prefix}{number}", tuple[int, str], **dict.fromkeys(options, True))
        for number, options in enumerate(DECLARATIONS)
    ]
    publishes = publishes_of(jobs, random)
    failing = set(random.sample(range(len(publishes)), len(publishes) // 4))

    async with server as broker:
        tested = Run(broker, jobs, publishes, failing)
        async with tested.app.testing() as test:
            await test.advance(3600)
        assert broker.connection_count == 0

        real = Run(broker, jobs, publishes, failing)
        async with real.app.open(create=True):
            assert real.results == tested.results
            with trio.move_on_after(PATIENCE):
                while len(real.calls) < len(tested.calls):  # noqa: ASYNC110 -- no event announces a call
                    await trio.sleep(0.02)

    assert {True, ValueError, PublishNotAccepted} <= {*tested.results.values()}
    assert sorted(call[:2] for call in real.calls) == sorted(call[:2] for call in tested.calls)
    assert tested.order()
    assert real.order() == tested.order()
    assert all(len({number for number, _ in group}) == 1 for group in tested.ids())
    assert len(tested.ids()) == len({number for number, *_ in tested.calls})
    assert real.ids() == tested.ids()


@pytest.mark.every_case
async def test_a_job_keeps_its_id_through_a_replay(server, prefix):
    job = Job(f"{prefix}0", int)

    async def check(broker, running):
        app = App(broker)
        ids = []

        @app.handle(job)
        async def fail_once(delivery):
            ids.append(delivery.id)
            return DeadLetter() if len(ids) == 1 else None

        async with running(app) as opened:
            runtime = getattr(opened, "runtime", opened)
            await app.publish(job, 7)
            await runtime.wait_for(job.name, dead_lettered=1, within=PATIENCE)
            await app.dead_letters(job).replay(limit=1)
            await runtime.wait_for(job.name, acked=1, within=PATIENCE)
        assert ids == [ids[0]] * 2

    async with server as broker:
        await check(broker, lambda app: app.open(create=True))
        await check(broker, App.testing)
