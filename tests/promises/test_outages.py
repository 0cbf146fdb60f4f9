"""Running jobs ride out an outage, on every transport whose leases can outlast a connection.

The evidence is the handlers' records and the server's counts. Each outage lasts until health has reported it.
"""

import uuid
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from urllib.parse import urlsplit

import pytest
import trio

from links.sql import Table
from links.sql.model.timing import TIMING
from tests.promises.long_jobs import ENDS_DURING, OUTLASTS, QUICK, STYLES, LongJobs
from tests.promises.servers import Database
from tests.promises.test_scenarios import TRANSPORTS
from tests.support.faulty_network import faulty_network
from tests.support.sql_databases import DATABASES, SERVERS
from tests.support.waiting import until

pytestmark = [pytest.mark.servers, pytest.mark.every_case]

LONG_LEASE = 600
"""Outlasts every outage, even on a busy machine."""
SHORT_LEASE = 2.0
OUTAGE_TIMEOUT = 0.5


def cases(**transports_by_fault):
    """Parametrize `transport` and `fault`. MariaDB stands in for MySQL, except under `--long`."""
    found = [
        pytest.param(name, fault, marks=[*TRANSPORTS[name], *[pytest.mark.long] * (name == "mysql")])
        for fault, transports in transports_by_fault.items()
        for name in transports
    ]
    return pytest.mark.parametrize(("transport", "fault"), found)


@pytest.fixture(autouse=True)
def quick_reports(monkeypatch):
    monkeypatch.setattr(TIMING, "reconnect", 0.3)
    monkeypatch.setattr(TIMING, "reconnect_interval", 0.1)
    monkeypatch.setattr(TIMING, "schema_cache", 0.1)


class Scene:
    """A worker with long jobs, its server, and the network between them, which SQLite does not have."""

    def __init__(self, server, worker, network):
        self.server = server
        self.worker = worker
        self._network = network

    @asynccontextmanager
    async def unreachable(self):
        """Reset all connections, and refuse new ones until the block has ended and health has reported that."""
        self._network.refuse()
        self._network.cut()
        yield
        if isinstance(self.server, Database):
            await until(self._is_disconnected, explain=self.worker.describe)
        else:  # gRPC reconnects by itself
            await until(self._every_job_is_degraded, explain=self.worker.describe)
        self._network.admit()

    @asynccontextmanager
    async def refused(self):
        """Make the server refuse every job's queue until the block has ended and health has reported that."""
        async with self.server.refusing(self.worker.jobs.values()):
            yield
            await until(self._no_job_can_receive, explain=self.worker.describe)

    def _is_disconnected(self):
        return sum(each.cause == "not connected" for each in self.worker.problems()) == len(self.worker.runtimes)

    def _no_job_can_receive(self):
        return sum(each.operation == "the link" for each in self.worker.problems()) == len(self.worker.jobs)

    def _every_job_is_degraded(self):
        return {each.name for each in self.worker.problems()} >= {job.name for job in self.worker.jobs.values()}

    async def work_off(self):
        """Check that the free slots work and that health recovers. Then end the long calls, and wait for the server."""
        worker = self.worker
        await until(worker.is_healthy, explain=worker.describe)
        await worker.start(QUICK)
        await worker.end(OUTLASTS)
        await until(lambda: not any(self.server.count(e.name) for e in worker.jobs.values()), explain=worker.describe)

    def check_that_each_finished_once(self, *messages):
        worker = self.worker
        styles = [style for style in worker.jobs if style != "transaction"]
        assert worker.count("finished") == Counter((style, message) for style in styles for message in messages)
        assert [call for call in worker.calls if call.attempt != 1] == []
        assert sum(self.server.dead_letters(job) for job in worker.jobs.values()) == 0
        if "transaction" in worker.jobs:
            assert sorted(self.server.effects()) == sorted(messages)


@asynccontextmanager
async def scene_on(transport, server, **options):
    """Run a worker during the block. On SQLite, a long transaction would lock every other job out."""
    styles = [style for style in STYLES if style != "transaction" or transport in SERVERS]
    prefix = f"long_{uuid.uuid4().hex[:8]}"
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(server.serving())
        url = server.url
        network = None
        if transport != "sqlite":
            network = await stack.enter_async_context(faulty_network("127.0.0.1", urlsplit(url).port))
            url = network.url(url)
        if "transaction" in styles:
            await server.alter("CREATE TABLE effects (message text)")
        worker = await stack.enter_async_context(LongJobs(url, prefix, styles, **options).open())
        yield Scene(server, worker, network)


@pytest.mark.costly
@cases(unreachable=[*SERVERS, "pubsub"], refused=[*DATABASES, "pubsub"])
async def test_a_fault_within_the_lease_repeats_no_job_and_uses_no_attempt(transport, fault, server):
    async with scene_on(transport, server, lease=LONG_LEASE) as scene:
        worker = scene.worker
        await worker.start(OUTLASTS)
        await worker.start(ENDS_DURING)
        async with getattr(scene, fault)():
            await worker.end(ENDS_DURING)
        await scene.work_off()
    assert worker.count("interrupted") == {}
    scene.check_that_each_finished_once(OUTLASTS, ENDS_DURING, QUICK)


@pytest.mark.costly
@cases(unreachable=SERVERS, refused=["sqlite"])  # Pub/Sub redelivers a message as soon as its lease has ended
async def test_a_fault_beyond_the_lease_repeats_no_finished_job_and_uses_no_attempt(transport, fault, server):
    async with scene_on(transport, server, lease=SHORT_LEASE) as scene:
        worker = scene.worker
        await worker.start(OUTLASTS)
        await worker.start(ENDS_DURING)
        async with getattr(scene, fault)():
            leases_end = trio.current_time() + SHORT_LEASE
            await worker.end(ENDS_DURING)
            await until(lambda: all(call.ending for call in worker.calls if call.style != "def"))
            await trio.sleep_until(leases_end)  # so that the server would let the rows be claimed
        await scene.work_off()
    scene.check_that_each_finished_once(OUTLASTS, ENDS_DURING, QUICK)


@pytest.mark.costly
@cases(queue=DATABASES, dead_letters=["postgres", "sqlite"])
async def test_a_dropped_table_stops_only_its_own_job(transport, fault, server):
    async with scene_on(transport, server, lease=LONG_LEASE, outage_timeout=OUTAGE_TIMEOUT) as scene:
        worker = scene.worker
        broken = worker.jobs["trio"].name
        others = [style for style in worker.jobs if style != "trio"]

        def degraded_jobs():
            return {problem.name for problem in worker.problems()}

        await worker.start(OUTLASTS, others)
        await server.alter(f"DROP TABLE {broken if fault == 'queue' else f'dead_{broken}'}")
        await until(lambda: broken in degraded_jobs())
        await trio.sleep(4 * OUTAGE_TIMEOUT)  # a worker gives up at its first failure after the timeout
        await worker.start(ENDS_DURING, others)
        await worker.end(ENDS_DURING)
        assert broken in degraded_jobs()

        await server.broker().create(Table.standard(broken))
        await scene.work_off()
    assert worker.count("interrupted") == {}
    assert set(worker.count("finished").values()) == {1}
    assert [call for call in worker.calls if call.attempt != 1] == []
