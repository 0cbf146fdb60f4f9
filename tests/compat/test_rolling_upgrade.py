"""A worker process of a release and a current one share a table, as they do during a rolling upgrade.

The latest release runs on every database. Unless `--long` is given, earlier ones run only on SQLite.
"""

import itertools
import json
import os
import select
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

from links.sql import Table
from tests.compat.worker import TIMEOUT
from tests.support.outbox_fixtures import RECORDS, RecordTables
from tests.support.programs import ROOT
from tests.support.releases import unpack
from tests.support.sql_databases import SERVERS, add_keyed, set_to_past, uncommitted, url_of, variants
from tests.support.sql_variants import Backend
from tests.support.sqlite_fixtures import until

pytestmark = pytest.mark.servers

RELEASES = ("3d93e6e", "e3fbd54")
SEVERAL_POLLS = 0.2


def pairs(databases: list[Any], releases: tuple[str, ...] = RELEASES) -> pytest.MarkDecorator:
    """Parametrize the fixtures `backend` and `release`."""
    cases = []
    for release, each in itertools.product(releases, databases):
        long = release != RELEASES[-1] and not each.values[0].startswith("sqlite")
        cases.append(pytest.param(*each.values, release, marks=[*each.marks, *[pytest.mark.long] * long]))
    return pytest.mark.parametrize(("backend", "release"), cases, indirect=["backend"])


def backends(*strategies: str, **where: tuple[str, ...]) -> pytest.MarkDecorator:
    return pairs(variants(*strategies, **where))


each_shared_backend = pairs([*variants("lease", "row lock"), *variants("advisory", on=SERVERS)])
format_2 = pairs(variants("lease", long=SERVERS), RELEASES[1:])
each_order = pytest.mark.parametrize("workers", ["release first", "current first"], indirect=True)


class WorkerProcess:
    """Calls the methods of `worker.Worker` in a process that imports the library from `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._process: subprocess.Popen[bytes] | None = None

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    def _call(self, method: str, **arguments: Any) -> Any:
        if self._process is None:
            self._process = subprocess.Popen(
                [sys.executable, Path(__file__).with_name("worker.py")],
                env={**os.environ, "PYTHONPATH": str(self._root)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            assert Path(self.location()).is_relative_to(self._root)
        try:
            os.write(self._process.stdin.fileno(), json.dumps([method, arguments]).encode() + b"\n")
            poller = select.poll()
            poller.register(self._process.stdout, select.POLLIN)
            assert poller.poll(1500 * TIMEOUT), f"the worker did not answer {method}"
            line = self._process.stdout.readline()
            assert line, "the worker exited; see its stderr"
        except BaseException:
            self.close()  # the next test gets a new process
            raise
        return json.loads(line)

    def close(self) -> None:
        if self._process is not None:
            with self._process:
                self._process.kill()
            self._process = None


@pytest.fixture(scope="module")
def process_of() -> Iterator[Callable[[str | None], WorkerProcess]]:
    """Gives the process of a release, or for None the current one. Tests share them, because they are slow to start."""
    with ExitStack() as stack:

        @cache
        def process(release: str | None) -> WorkerProcess:
            root = ROOT if release is None else unpack(release)
            return stack.enter_context(closing(WorkerProcess(root)))

        yield process


@pytest.fixture
def backend(request: pytest.FixtureRequest) -> Backend:
    return Backend.of(request.param, 1, request, grouped=True).create()


@pytest.fixture
def workers(
    process_of: Callable[[str | None], WorkerProcess], release: str, backend: Backend, request: pytest.FixtureRequest
) -> Iterator[list[WorkerProcess]]:
    """Both workers, which are stopped before the database is removed."""
    processes = [process_of(release), process_of(None)]
    yield processes[::-1] if getattr(request, "param", None) == "current first" else processes
    try:
        processes[0].stop()
    finally:
        processes[1].stop()


def queue(backend: Backend, *, fifo: bool = False) -> dict[str, Any]:
    """Return the arguments of `consume` for the group "g"."""
    table = {**backend.table().roles, "fifo": fifo}
    return {"url": url_of(backend), "table": table, "strategy": backend.name.partition(" ")[2], "group": "g"}


@each_shared_backend
async def test_competing_workers_handle_each_attempt_once(backend: Backend, workers: list[WorkerProcess]) -> None:
    names = [str(number) for number in range(30)]
    backend.tables.add(*map(str.encode, names), group="g")
    for worker in workers:
        assert worker.consume(**queue(backend), concurrency=2) is None
        assert worker.next() is not None
    for worker in workers:
        worker.resume(retries=2)
    await until(lambda: not backend.rows(), TIMEOUT)
    calls = sorted(call for worker in workers for call in worker.stop())
    for name in names:
        spans = [span for body, *span in calls if body == name]
        assert [attempt for _, _, attempt in spans] == [1, 2, 3]
        assert all(end <= start for (_, end, _), (start, _, _) in itertools.pairwise(spans))


@each_order
@each_shared_backend
async def test_claims_delays_and_attempts_carry_across_versions(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    backend.tables.add(b"a", b"b", group="g")
    assert first.consume(**queue(backend)) is None
    assert first.next() == ["a", 1]
    assert second.consume(**queue(backend)) is None
    assert second.next() == ["b", 1]
    first.resume(retries=1, delay=3600.0)
    assert len(first.stop()) == 1
    second.resume()
    await until(lambda: backend.payloads() == [b"a"])
    assert second.next(within=SEVERAL_POLLS) is None
    set_to_past(backend, "retry_after")
    assert second.next() == ["a", 2]
    second.stop()
    assert backend.rows() == []


@each_order
@backends("advisory", on=SERVERS)
def test_an_advisory_key_excludes_the_other_version(backend: Backend, workers: list[WorkerProcess]) -> None:
    """MySQL hashes a lock name that is long or has four-byte characters."""
    first, second = workers
    keys = ["Plain", None, "it's 100% \N{SNOWMAN}", "k" * 90, "\N{GRINNING FACE}"]
    backend.run("ALTER TABLE jobs ALTER grp SET DEFAULT 'g'")
    add_keyed(backend, *[(key, b"held") for key in keys])
    assert first.consume(**queue(backend), key="order-{lane}", concurrency=len(keys)) is None
    assert [first.next() for _ in keys] == [["held", 1]] * len(keys)
    add_keyed(backend, *[(key, b"same key") for key in keys], ("other", b"other key"))
    assert second.consume(**queue(backend), key="order-{lane}") is None
    assert second.next() == ["other key", 1]
    first.resume(retries=1, delay=3600.0)
    first.stop()
    set_to_past(backend, "retry_after")
    second.resume()
    assert sorted(second.next()[0] for _ in keys * 2) == ["held"] * len(keys) + ["same key"] * len(keys)


@each_order
@backends("advisory", on=("sqlite",))
def test_sqlite_advisory_locks_refuse_the_second_process(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    backend.tables.add(b"a", group="g")
    assert first.consume(**queue(backend)) is None
    assert first.next() == ["a", 1]
    assert "another process" in second.consume(**queue(backend))
    first.resume(retries=1, delay=3600.0)
    first.stop()
    set_to_past(backend, "retry_after")
    assert second.consume(**queue(backend)) is None
    assert second.next() == ["a", 2]


@each_order
@backends("lease", "row lock")
def test_a_fifo_group_excludes_the_other_version(backend: Backend, workers: list[WorkerProcess]) -> None:
    """The second row becomes the head of the group, so the claim on the first row does not itself block it."""
    first, second = workers
    insert = "INSERT INTO jobs (id, payload, grp) VALUES (?, ?, 'g')"
    backend.run(insert, 2, b"held")
    assert first.consume(**queue(backend, fifo=True)) is None
    assert first.next() == ["held", 1]
    backend.run(insert, 1, b"head")
    assert second.consume(**queue(backend, fifo=True)) is None
    assert second.next(within=SEVERAL_POLLS) is None
    first.stop()
    assert second.next() == ["head", 1]


@backends("lease", on=SERVERS)
async def test_fifo_lease_claims_take_the_same_lock(backend: Backend, workers: list[WorkerProcess]) -> None:
    """A worker holds this lock only while it claims, so the test holds it instead."""
    lock = backend.choose(
        postgres="SELECT pg_advisory_lock(hashtextextended('jobs'::regclass::oid::text || ':g', 0))",
        mysql="SELECT GET_LOCK(CONCAT('trio-settlement.', LEFT(SHA2(CONCAT(DATABASE(), '.jobs:g'), 256), 40)), 0)",
    )
    backend.tables.add(b"a", group="g")
    with uncommitted(backend, lock):
        for worker in workers:
            assert worker.consume(**queue(backend, fifo=True)) is None
            assert worker.next(within=SEVERAL_POLLS) is None
            worker.resume()
    await until(lambda: not backend.rows(), TIMEOUT)


@each_order
@backends("lease")
def test_only_one_version_republishes_at_a_time(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    tables = RecordTables(url_of(backend)).create()
    tables.fill(2)
    tables.age()
    first.republish(url=tables.url, table=RECORDS.roles)
    assert first.next() == "0"
    second.republish(url=tables.url, table=RECORDS.roles)
    assert second.next(within=2 * SEVERAL_POLLS) is None
    first.resume()
    assert [first.next(), first.next()] == ["1", 2]
    assert second.next() == 0


@each_order
@format_2
@pytest.mark.parametrize("dead_letter", ["dead_tasks", "dead_at"])
def test_the_other_version_replays_a_dead_letter_of_a_standard_table(
    dead_letter: str, backend: Backend, workers: list[WorkerProcess]
) -> None:
    first, second = workers
    tasks = {"url": url_of(backend), "dead_letter": dead_letter}
    first.consume_standard(**tasks, publish=["a"], reason="out of stock")
    assert first.next() == ["a", 1]
    second.consume_standard(**tasks)
    first.resume()
    first.stop()
    assert second.next(within=SEVERAL_POLLS) is None
    assert second.replay(**tasks) == [["a", "k", "out of stock", 1, "tasks"]]
    assert second.next() == ["a", 1]
    assert first.replay(**tasks) == []


@each_order
@format_2
@pytest.mark.parametrize("consumer", [None, "billing"])
def test_a_receipt_stops_a_duplicate_in_the_other_version(
    consumer: str | None, backend: Backend, workers: list[WorkerProcess]
) -> None:
    first, second = workers
    outbox = {"url": RecordTables(url_of(backend)).create().url, "table": RECORDS.roles}
    headers = first.track(**outbox, consumer=consumer)
    assert headers is not None
    assert second.track(**outbox, consumer=consumer, headers=headers) is None
    assert second.track(**outbox, consumer="audit", headers=headers) == headers


@each_order
@format_2
@pytest.mark.amqp
def test_the_other_version_sends_a_stored_delay_only_to_its_broker(
    backend: Backend, workers: list[WorkerProcess]
) -> None:
    pytest.importorskip("proton")
    first, second = workers
    url, due = url_of(backend), Table.standard("jobs").retry_after
    backend.run("DROP TABLE jobs")  # the workers create a standard table of this name
    first.consume_amqp(url=url, identity="shop", publish=["a"])
    assert first.next() == ["a", 1]
    first.resume(retries=1, delay=3600.0)
    first.stop()
    set_to_past(backend, due)
    second.consume_amqp(url=url, identity="warehouse")
    assert second.next(within=SEVERAL_POLLS) is None
    second.stop()
    set_to_past(backend, due)
    second.consume_amqp(url=url, identity="shop")
    assert second.next() == ["a", 2]
