"""A worker process of the previous release and a current one share a table, as they do during a rolling upgrade."""

import itertools
import json
import os
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from actors import App, Job, Limit
from links.sql import InboxTable, SqlBroker, Table
from links.sql.model.codec import retry_failure
from tests.compat.worker import TIMEOUT, Note
from tests.support.outbox_fixtures import RECORDS, RecordTables
from tests.support.programs import ROOT
from tests.support.releases import PREVIOUS_RELEASE, unpack
from tests.support.sql_databases import (
    SERVERS,
    add_keyed,
    dialect_of,
    run_script,
    set_to_past,
    url_of,
    variants,
)
from tests.support.sql_variants import Backend
from tests.support.waiting import until

pytestmark = pytest.mark.servers

SEVERAL_POLLS = 0.2


def on(databases: list[Any]) -> pytest.MarkDecorator:
    """Parametrize the fixture `backend`."""
    return pytest.mark.parametrize("backend", databases, indirect=True)


each_shared_backend = on([*variants("lease", "row lock", long=()), *variants("advisory", on=SERVERS, long=())])
on_sqlite = on(variants("lease", long=SERVERS))
on_sqlite_and_postgres = on(variants("lease", long=("mariadb", "mysql")))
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
def processes() -> Iterator[list[WorkerProcess]]:
    """The process of the release and the current one. Tests share them, because they are slow to start."""
    with closing(WorkerProcess(unpack(PREVIOUS_RELEASE))) as release, closing(WorkerProcess(ROOT)) as current:
        yield [release, current]


@pytest.fixture
def backend(request: pytest.FixtureRequest) -> Backend:
    return Backend.of(request.param, 1, request, grouped=True).create()


@pytest.fixture
def workers(
    processes: list[WorkerProcess], backend: Backend, request: pytest.FixtureRequest
) -> Iterator[list[WorkerProcess]]:
    """Both workers, which are stopped before the database is removed."""
    yield processes[::-1] if getattr(request, "param", None) == "current first" else processes
    try:
        processes[0].stop()
    finally:
        processes[1].stop()


def queue(backend: Backend) -> dict[str, Any]:
    """Return the arguments of `consume` for the group "g"."""
    table = backend.table().roles
    return {"url": url_of(backend), "table": table, "strategy": backend.name.partition(" ")[2], "group": "g"}


@pytest.mark.costly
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


@pytest.mark.costly
@each_order
@on(variants("advisory", on=SERVERS, long=()))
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
@on(variants("advisory", on=("sqlite",), long=()))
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


@pytest.mark.costly
@each_order
@on(variants("lease", long=()))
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
@on_sqlite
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
@on_sqlite
def test_a_receipt_stops_a_duplicate_in_the_other_version(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    outbox = {"url": RecordTables(url_of(backend)).create().url, "table": RECORDS.roles}
    headers = first.track(**outbox, consumer="billing")
    assert headers is not None
    assert second.track(**outbox, consumer="billing", headers=headers) is None
    assert second.track(**outbox, consumer="audit", headers=headers) == headers


@each_order
@on_sqlite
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


@pytest.mark.costly
@each_order
@on_sqlite_and_postgres
@pytest.mark.parametrize("source", ["memory", "table"])
async def test_a_message_published_twice_takes_effect_once_in_a_shared_inbox(
    source: str, backend: Backend, workers: list[WorkerProcess]
) -> None:
    """The second worker gets its copy of "0" while the first has not committed."""
    first, second = workers
    url, bodies = url_of(backend), [str(number) for number in range(10)]
    run_script(backend, InboxTable.standard("seen").ddl(dialect_of(backend)))
    backend.run("CREATE TABLE effects (number integer)")
    for worker in workers:
        worker.consume_once(url=url, bodies=bodies if source == "memory" else None)
    if source == "table":
        first.publisher(url=url, options={}, calls=[["publish", {"body": body}] for body in sorted(bodies * 2)])
    first.unpause()
    assert first.next() == ["0", 1]
    second.unpause()
    assert second.next(within=SEVERAL_POLLS) is None
    for worker in workers:
        worker.resume()
    await until(lambda: first.acked() + second.acked() == 2 * len(bodies), TIMEOUT)
    assert [str(number) for (number,) in backend.run("SELECT number FROM effects ORDER BY number")] == bodies


@each_order
@on_sqlite
def test_unique_keys_and_priorities_carry_across_versions(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    tasks = {"url": url_of(backend), "options": {"unique_key": True, "priority": True}}
    keys = ["kept \N{SNOWMAN}", "replaced", "cancelled", "running"]
    calls = [["publish_unique", {"unique_key": key, "body": key, "priority": -rank}] for rank, key in enumerate(keys)]
    assert first.publisher(**tasks, calls=calls) == [True] * 4
    assert second.publisher(**tasks, calls=calls) == [False] * 4
    first.consume_tasks(**tasks)
    assert first.next() == ["running", 1]
    calls = [
        ["cancel", {"unique_key": "cancelled"}],
        ["cancel", {"unique_key": "running"}],
        ["replace", {"unique_key": "replaced", "body": "new", "priority": 1}],
        ["replace", {"unique_key": "running", "body": "again", "priority": -1}],
    ]
    assert second.publisher(**tasks, calls=calls) == [True, False, None, None]
    first.resume()
    assert [first.next()[0] for _ in range(3)] == ["again", keys[0], "new"]
    first.stop()
    assert not backend.run("SELECT id FROM tasks")


@each_order
@on_sqlite
def test_a_key_of_an_ordered_table_excludes_the_other_version(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    tasks = {"url": url_of(backend), "options": {"ordered": True}}
    first.publisher(**tasks, calls=[["publish", {"body": "a1", "key": "a"}]])
    first.consume_tasks(**tasks)
    assert first.next() == ["a1", 1]
    second.publisher(**tasks, calls=[["publish", {"body": body, "key": body[0]}] for body in ("a2", "b1")])
    second.consume_tasks(**tasks)
    second.resume()
    assert [second.next(), second.next(within=SEVERAL_POLLS)] == [["b1", 1], None]
    first.stop()
    assert second.next() == ["a2", 1]


@pytest.mark.costly
@each_order
@on_sqlite
async def test_both_versions_publish_each_tick_once(backend: Backend, workers: list[WorkerProcess]) -> None:
    def ticks() -> list[bytes]:
        return [bytes(body) for (body,) in backend.run("SELECT body FROM tasks")]

    async def three_more() -> None:
        count = len(ticks())
        await until(lambda: len(ticks()) >= count + 3, TIMEOUT)

    for worker in workers:
        worker.schedule(url=url_of(backend), every=0.1)
    await three_more()
    workers[0].stop()
    await three_more()
    published = ticks()
    assert len(published) == len(set(published))


@on_sqlite
async def test_an_edited_schedule_cancels_the_tick_of_the_release(
    backend: Backend, workers: list[WorkerProcess]
) -> None:
    def ticks() -> list[bytes]:
        return [bytes(body) for (body,) in backend.run("SELECT body FROM tasks")]

    workers[0].schedule(url=url_of(backend), every="0 3 29 2 *")
    await until(ticks, TIMEOUT)
    (old,) = ticks()
    workers[1].schedule(url=url_of(backend), every="0 4 29 2 *")
    await until(lambda: ticks() == [old.replace(b"T03", b"T04")], TIMEOUT)


@each_order
@on(variants("lease", on=("sqlite",), long=()))
def test_both_versions_forward_a_row_and_its_copies_with_one_id(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    url, headers, ids = url_of(backend), {"kind": "sale"}, []
    for name, (one, other) in {"outgoing": workers, "middle": (second, first), "last": workers}.items():
        headers = one.forward(url=url, name=name, publish=headers)
        backend.run(f"UPDATE {name} SET due = 0")  # noqa: S608 -- a constant
        ids += [headers["event-id"], other.forward(url=url, name=name)["event-id"]]
    assert ids == ids[:1] * 6


@each_order
@on_sqlite_and_postgres
async def test_an_app_of_several_jobs_is_handed_over(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers

    # The first version creates the tables, makes a dead letter, and is then busy with two jobs.
    first.open_app(url=url_of(backend), reject="bounced")
    first.publish_note(job="emails", text="bounced")
    assert first.next() == ["emails", "bounced", 1]
    first.publish_note(job="exports", text="held", unique_key="monthly")
    assert first.next() == ["exports", "held", 1]
    first.publish_note(job="entries", text="held", key="a")
    assert first.next() == ["entries", "held", 1]

    # The second version respects its leases, unique keys and order, and shares its schedule.
    second.open_app(url=url_of(backend))
    second.resume()
    assert second.publish_note(job="exports", text="duplicate", unique_key="monthly") is False
    second.publish_note(job="entries", text="next \N{SNOWMAN}", key="a")
    earlier = len(first.ticks() + second.ticks())
    await until(lambda: len(first.ticks() + second.ticks()) >= earlier + 4, TIMEOUT)
    assert second.next(within=SEVERAL_POLLS) is None

    # The first version postpones both jobs and stops. The second finishes what it left.
    first.resume(retries=1, delay=3600.0)
    ticks = first.stop()
    earlier = len(second.ticks())
    past = backend.choose(sqlite=0, postgres="2000-01-01", mysql="2000-01-01")
    backend.run("UPDATE exports SET due = ?", past)
    assert second.next() == ["exports", "held", 2]
    backend.run("UPDATE entries SET due = ?", past)
    assert second.next() == ["entries", "held", 2]
    assert second.next() == ["entries", "next \N{SNOWMAN}", 1]
    assert second.replay_emails(url=url_of(backend)) == [["bounced", "out of stock"]]
    assert second.next() == ["emails", "bounced", 1]
    await until(lambda: len(second.ticks()) >= earlier + 2, TIMEOUT)
    ticks += second.stop()

    assert len(ticks) == len(set(ticks))
    for table in ("emails", "dead_emails", "exports", "entries"):
        assert not backend.run(f"SELECT id FROM {table}")  # noqa: S608 -- a constant


@each_order
@on_sqlite_and_postgres
def test_a_limit_per_key_counts_the_leases_of_the_other_version(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    first.open_app(url=url_of(backend), one_email_per_key=True)
    first.publish_note(job="emails", text="held", key="a")
    assert first.next() == ["emails", "held", 1]

    # The first worker is busy, and its lease takes the only slot of its key.
    second.open_app(url=url_of(backend), one_email_per_key=True)
    second.resume()
    second.publish_note(job="emails", text="waits", key="a")
    second.publish_note(job="emails", text="other", key="b")
    assert second.next() == ["emails", "other", 1]
    assert second.next(within=SEVERAL_POLLS) is None

    first.stop()
    assert second.next() == ["emails", "waits", 1]


@on(variants("lease", long=()))
async def test_two_jobs_share_a_limit_per_key_on_the_tables_and_rows_of_the_release(
    backend: Backend, workers: list[WorkerProcess]
) -> None:
    release, _ = workers
    release.open_app(url=url_of(backend), one_email_per_key=True)
    release.publish_note(job="emails", text="held", key="a")
    assert release.next() == ["emails", "held", 1]
    backend.run("INSERT INTO job_limits_keys VALUES ('emails', 'slow', 1e11)")

    app = App(SqlBroker(url_of(backend)))
    emails = Job("emails", Note, fair=True)
    letters = Job("letters", Note, fair=True)
    started = []
    for job in (emails, letters):

        @app.handle(job, limited_by=Limit("sender", concurrency=1, per_key=True))
        async def handle(delivery):
            started.append(delivery.key)

    async with app.open(create=True):
        for job, keys in ((emails, ["slow", "b"]), (letters, ["a", "c"])):
            await app.publish_many(job, map(Note, keys), key=lambda note: note.text)
            await until(lambda last=keys[-1]: last in started)
        assert started == ["b", "c"]
        release.stop()
        await until(lambda: started == ["b", "c", "a"])


@each_order
@on_sqlite_and_postgres
@pytest.mark.parametrize("limits", [["vendor"], ["region", "vendor"]], ids=" and ".join)
def test_limits_count_the_calls_of_the_other_version(
    backend: Backend, workers: list[WorkerProcess], limits: list[str]
) -> None:
    first, second = workers
    first.open_app(url=url_of(backend), limits=limits)
    first.publish_note(job="emails", text="held")
    assert first.next() == ["emails", "held", 1]

    second.open_app(url=url_of(backend), limits=limits)
    second.resume()
    for text in ("waits", "waits", "waits"):  # The first worker may receive one ahead.
        second.publish_note(job="emails", text=text)
    assert second.next(within=SEVERAL_POLLS) is None

    first.stop()
    assert second.next() == ["emails", "waits", 1]


@each_order
@on_sqlite_and_postgres
def test_a_set_closes_once_the_other_version_has_handled_its_members(
    backend: Backend, workers: list[WorkerProcess]
) -> None:
    first, second = workers
    second.open_app(url=url_of(backend), reject="bounced", member=True)
    first.open_and_close_set(url=url_of(backend), texts=["bounced", "held"])
    assert [second.next(), second.next()] == [["emails", "bounced", 1], ["emails", "held", 1]]
    assert first.next(within=SEVERAL_POLLS) is None
    second.resume()
    assert first.next() == ["campaign", 1]


@each_order
@on_sqlite_and_postgres
def test_rows_with_the_cause_of_a_retry_are_shared(backend: Backend, workers: list[WorkerProcess]) -> None:
    first, second = workers
    run_script(backend, Table.standard("emails").ddl(dialect_of(backend)))
    backend.run("INSERT INTO emails (body, headers) VALUES (?, ?)", b'{"text": "hi"}', '{"tenant": "7"}')

    def fail_once(worker: WorkerProcess, reason: str) -> list[Any]:
        backend.run("UPDATE emails SET due = ?", backend.choose(sqlite=0, postgres="2000-01-01", mysql="2000-01-01"))
        worker.open_failing_app(url=url_of(backend), reason=reason)
        call = worker.next()
        worker.stop()
        return call

    def stored_headers() -> str:
        column = "headers::text" if backend.postgres else "headers"
        return backend.run(f"SELECT {column} FROM emails")[0][0]  # noqa: S608 -- constants

    assert fail_once(first, "first") == [1, ["tenant"]]
    assert fail_once(second, "second") == [2, ["tenant"]]
    cause = retry_failure(stored_headers())
    assert (cause.reason, cause.attempts) == ("second", 2)
    assert fail_once(first, "third") == [3, ["tenant"]]
    assert second.replay_emails(url=url_of(backend)) == [["hi", "third"]]
    assert json.loads(stored_headers()) == {"tenant": "7"}
