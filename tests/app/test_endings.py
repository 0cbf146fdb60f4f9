"""However a handler ends, that affects only its own delivery, repeats no finished work, and frees its variables."""

import asyncio
import dataclasses
import functools
import gc
import json
import os
import signal
import subprocess
import sys
import threading
import traceback
import weakref
from collections import Counter
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import NamedTuple

import pytest
import trio
import trio.testing

from actors import App, Job, Subscription, in_thread
from actors.errors import HandlerFailed
from links.memory import MemoryBroker
from links.sql import Table, insert
from settlement import Ack, Breaker, Drop, FailFast, Policy, RetryAfter
from settlement.groups import leaves
from tests.support.programs import ROOT, python
from tests.support.sql_databases import SERVERS, application_connection, dialect_of, run_script, url_of
from tests.support.sql_variants import Backend, backends
from tests.support.waiting import PATIENCE, UNTIL_FULL, block_until, until


class Result(NamedTuple):
    calls: str
    """The attempts for which the handler was called, followed by any call of `on_dead_letter`."""
    status: str
    """Where the message is afterwards."""


ACKED = Result("1", "gone")
FAILED = Result("1 2 hook", "dead")
DEAD_AT_ONCE = Result("1 hook", "dead")
GIVEN_BACK = Result("1", "waits for attempt 1")
RETRIED = Result("1", "waits for attempt 2")

# Each ending has its result for an async handler, and then for a thread.
ENDINGS = {
    "None": (ACKED, ACKED),
    "DeadLetter": (DEAD_AT_ONCE, DEAD_AT_ONCE),
    "error": (FAILED, FAILED),
    "chained error": (FAILED, FAILED),
    "error in a thread": (FAILED, None),
    "group": (FAILED, FAILED),
    "SystemExit": (FAILED, FAILED),
    "KeyboardInterrupt": (FAILED, FAILED),
    "CancelledError": (FAILED, FAILED),
    "exit in a group": (FAILED, FAILED),
    "exit in a task": (FAILED, None),
    "interrupted child": (FAILED, FAILED),
    "terminated child": (ACKED, ACKED),
    "result": (DEAD_AT_ONCE, DEAD_AT_ONCE),
    "list": (DEAD_AT_ONCE, DEAD_AT_ONCE),
    "zero": (DEAD_AT_ONCE, DEAD_AT_ONCE),
}
ENDINGS_IN_A_DRAIN = {
    "drained": (GIVEN_BACK, GIVEN_BACK),
    "late None": (GIVEN_BACK, ACKED),
    "late error": (GIVEN_BACK, RETRIED),
    "late DeadLetter": (GIVEN_BACK, DEAD_AT_ONCE),
}
KINDS = ["async_plain", "async_decorated", "async_batch", "def_plain", "def_decorated", "def_batch", "def_middleware"]
TOO_SLOW = {(f"{kind}_limited", "too slow"): FAILED for kind in KINDS}
PROGRAM = "tests.app.endings_program"
RUN = ["actors.cli", "run", f"{PROGRAM}:make_app"]
# A program that opens the app itself keeps its own SIGINT handler, and its own asyncio loop, which a task's exit ends.
HOSTS = {
    "run on trio": ("trio", RUN, []),
    "run on asyncio": ("asyncio", RUN, []),
    "open under trio": ("trio", [PROGRAM, "trio"], ["interrupted child"]),
    "open under asyncio": ("asyncio", [PROGRAM, "asyncio"], ["interrupted child", "exit in a task"]),
    "open under anyio": ("asyncio", [PROGRAM, "anyio"], ["interrupted child", "exit in a task"]),
}
PHASE_LIMIT = 300
"""The seconds for all cases of one phase together, which can take longer than any single wait."""
JOB = Job("work", int)


def cases(endings, left_out=()):
    expected = {}
    for ending, (on_a_loop, in_a_thread) in endings.items():
        for kind in KINDS:
            result = in_a_thread if kind.startswith("def") else on_a_loop
            if result is not None and ending not in left_out:
                expected[kind, ending] = result
    return expected


class Records:
    """What the handlers have recorded, and what the database holds."""

    def __init__(self, folder, database):
        self.calls = folder / "calls"
        self.calls.touch()
        self.variables = folder / "variables"
        self.variables.touch()
        self.database = database

    def publish(self, messages):
        for kind, ending in messages:
            insert(self.database, Job(kind, str), ending)
        self.database.commit()

    def results(self, messages):
        lines = [line.split("\t") for line in self.calls.read_text().splitlines()]
        found = {}
        for kind, ending in messages:
            calls = " ".join(line[-1] for line in lines if line[:2] == [kind, ending])
            found[kind, ending] = Result(calls, self.status(kind, json.dumps(ending).encode()))
        return found

    def status(self, kind, body):
        for (attempt,) in self.rows(kind, body):
            return f"waits for attempt {attempt}"
        return "dead" if self.rows(f"dead_{kind}", body) else "gone"

    def rows(self, table, body):
        with closing(self.database.cursor()) as cursor:
            cursor.execute(f"SELECT attempt, body FROM {table}")  # noqa: S608 -- the test's own table
            rows = cursor.fetchall()
        self.database.commit()  # MySQL would go on reading the same snapshot.
        return [(attempt,) for attempt, stored in rows if stored == body]

    def unfreed(self):
        """Return the messages for which a call's variable is still in memory."""
        alive = Counter()
        for line in self.variables.read_text().split("\n")[:-1]:
            kind, ending, change = line.split("\t")
            alive[kind, ending] += int(change)
        return sorted(+alive)

    def have_begun(self, messages):
        return all(each.calls for each in self.results(messages).values())

    def have_ended(self, messages):
        return all(each.status in ("dead", "gone") for each in self.results(messages).values())


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("host", HOSTS)
@backends("lease", long=SERVERS)
def test_every_ending_of_every_kind_of_handler_affects_only_its_own_delivery(host, variant, request, tmp_path):
    backend = Backend.of(variant, 1, request)
    loop, command, left_out = HOSTS[host]
    neighbor = {("neighbor", "None"): ACKED}
    ordinary = cases(ENDINGS, left_out) | TOO_SLOW
    drained = cases(ENDINGS_IN_A_DRAIN)
    log = tmp_path / "log"

    def wait_for(condition, messages):
        def explain():
            return f"{records.results(messages)}\n{log.read_text()[-5000:]}"

        block_until(lambda: condition(messages), worker, within=PHASE_LIMIT, explain=explain)

    with application_connection(backend) as database, log.open("w") as output:
        if backend.sqlite:
            database.execute("PRAGMA journal_mode = WAL").fetchall()
        for kind in [*KINDS, *(kind for kind, _ in TOO_SLOW), "neighbor"]:
            run_script(backend, Table.standard(kind).ddl(dialect_of(backend)))
        records = Records(tmp_path, database)
        records.publish(neighbor)
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "LOOP": loop, "URL": url_of(backend)}
        with subprocess.Popen([sys.executable, "-m", *command], cwd=tmp_path, env=environment, stderr=output) as worker:
            try:
                wait_for(records.have_begun, neighbor)
                records.publish(ordinary)
                wait_for(records.have_ended, ordinary)
                block_until(lambda: not records.unfreed(), worker, explain=records.unfreed)  # while workers are idle
                (tmp_path / "others ended").touch()
                wait_for(records.have_ended, neighbor)
                records.publish(drained)
                wait_for(records.have_begun, drained)
                if command is RUN:
                    worker.terminate()
                else:
                    (tmp_path / "drain").touch()
                assert worker.wait(PHASE_LIMIT) == 0, log.read_text()[-5000:]
            finally:
                worker.kill()
        expected = {**neighbor, **ordinary, **drained}
        assert records.results(expected) == expected
        assert records.unfreed() == []


@pytest.fixture
def without_garbage_collector():
    gc.disable()
    yield
    gc.enable()


async def forgets_errors(call_next, delivery):
    await hides_errors(call_next, delivery)


async def hides_errors(call_next, delivery):
    with suppress(ConnectionError):
        await call_next(delivery)
    return Ack()


@pytest.mark.usefixtures("without_garbage_collector")
@pytest.mark.parametrize(
    ("options", "calls"),
    [
        pytest.param({"breaker": Breaker(on=ConnectionError, after=2, wait=300)}, 2, id="open breaker"),
        pytest.param({"on_error": RetryAfter(3600)}, 2, id="delay"),
        pytest.param({"middleware": [hides_errors]}, 2, id="middleware"),
        pytest.param({"middleware": [forgets_errors], "max_attempts": 1}, 2, id="middleware without return"),
        pytest.param({"size": 2, "wait": UNTIL_FULL, "isolate_failures": True, "max_attempts": 1}, 3, id="split batch"),
    ],
)
async def test_variables_are_freed_although_the_error_is_kept_with_its_traceback(options, calls, caplog):
    caplog.set_level("CRITICAL", "trio_settlement")  # pytest would keep the log's records, with the real frames.
    errors = []
    variables = []

    def upload(_picture):
        errors.append(ConnectionError())
        raise errors[-1]

    app = App(MemoryBroker())
    app.broker.fill("work", [b"1", b"2"])

    @app.handle(JOB, **options)
    async def work(_delivery):
        picture = set()
        variables.append(weakref.ref(picture))
        await trio.to_thread.run_sync(upload, picture)

    async with app.open() as runtime:
        await until(lambda: len(errors) == calls and not any(each() is not None for each in variables))
        runtime.drain()
    assert "in upload\n    raise errors[-1]" in "".join(traceback.format_exception(errors[0]))


async def test_freeing_variables_harms_neither_a_frozen_error_nor_a_task_that_shares_it():
    @dataclasses.dataclass(frozen=True)
    class FrozenError(Exception):
        pass

    shared = FrozenError()
    handled = trio.Event()

    async def share(task_status):
        with suppress(FrozenError):
            raise shared
        task_status.started()
        await handled.wait()

    app = App(MemoryBroker())

    @app.handle(JOB, max_attempts=1)
    async def work(delivery):
        if delivery.message == 1:
            raise shared
        handled.set()

    async with trio.open_nursery() as nursery, app.testing() as test:
        await nursery.start(share)
        await app.publish_many(JOB, [1, 2])
        await test.finished()
        assert test.dead(JOB) == [1]


def test_the_cause_of_a_dead_letter_says_what_to_do_instead(loop):
    reasons = {}
    app = App(MemoryBroker(), loop=loop.name)

    @app.handle(JOB, on_dead_letter=lambda delivery, cause: reasons.update({delivery.message: cause.reason}))
    def work(delivery):
        return delivery.message or sys.exit(0)

    @loop.run
    async def _():
        async with app.testing() as test:
            await app.publish_many(JOB, [0, 42])
            await test.finished()

    assert "SystemExit(0)" in reasons[0]
    assert "return instead" in reasons[0]
    assert "DeadLetter() or None, not 42" in reasons[42]


async def test_middleware_can_turn_a_result_into_an_outcome():
    async def drop_if_false(call_next, delivery):
        return None if await call_next(delivery) else Drop()

    app = App(MemoryBroker())
    app.handle(JOB, middleware=[drop_if_false])(lambda _: False)
    async with app.testing() as test:
        await app.publish(JOB, 1)
        await test.finished()
    assert test.runtime.ledger("work").dropped == 1


def test_fail_fast_still_stops_the_app(loop):
    app = App(MemoryBroker(), loop=loop.name)
    app.handle(JOB, on_error=FailFast())(lambda _: sys.exit(3))
    app.broker.fill("work", [b"1"])

    async def main():
        async with app.open() as runtime:
            await runtime.finished()

    with pytest.raises(ExceptionGroup) as raised:
        loop.run(main)
    assert [type(each) for each in leaves(raised.value)] == [HandlerFailed]


SIGNALLED = """
import asyncio, signal, sys, trio
from actors import App, Job
from links.memory import MemoryBroker

loop, number = sys.argv[1], int(sys.argv[2])
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
app = App(MemoryBroker(), loop=loop)
app.broker.fill("work", [b"1"])

@app.handle(Job("work", int), max_attempts=1)
async def work(delivery):
    print("called")
    signal.raise_signal(number)

async def main():
    async with app.open() as runtime:
        await runtime.wait_for("work", dead_lettered=1)
    print("went on")

trio.run(main) if loop == "trio" else asyncio.new_event_loop().run_until_complete(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_real_signal_that_interrupts_a_handler_ends_the_program(loop, number, tmp_path):
    done = python(tmp_path, "-c", SIGNALLED, loop.name, str(int(number)))
    assert done.stdout == "called\n", done.stderr
    assert done.returncode != 0


@pytest.mark.parametrize(("lease", "acked"), [("kept", 1), ("lost", 0)])
@pytest.mark.parametrize("level", ["job", "plain"])
async def test_a_thread_that_outlasts_a_drain_by_minutes_counts_while_its_job_is_ours(level, lease, acked, mock_clock):
    began = trio.Event()
    may_end = threading.Event()

    def work(_delivery):
        trio.from_thread.run_sync(began.set)
        may_end.wait(PATIENCE)

    app = App(MemoryBroker())
    source = app.broker.queue("work", lease=30)
    if level == "job":
        app.handle(Job("work", int, source=source))(work)
    else:
        app.add(Subscription(source, in_thread(work), policy=Policy(max_attempts=5, dead_letter="dead")))
    app.broker.fill("work", [b"1"])

    async with app.open() as runtime:
        await began.wait()
        runtime.drain()
        for second in range(180):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(1)
            if lease == "lost" and second == 60:
                app.broker.expire("work")
        may_end.set()

    assert runtime.ledger("work").acked == acked
    assert len(app.broker.ready("work")) == 1 - acked


@pytest.mark.parametrize("kind", ["def", "batch", "in_thread", "async"])
async def test_the_log_says_whether_the_handler_of_a_lost_lease_runs_on(kind, mock_clock, caplog):
    began = trio.Event()
    may_end = threading.Event()

    def blocks(_delivery):
        trio.from_thread.run_sync(began.set)
        may_end.wait(PATIENCE)

    async def waits(_delivery):
        began.set()
        await trio.sleep_forever()

    app = App(MemoryBroker())
    job = Job("work", int, source=app.broker.queue("work", lease=30))
    options = {"size": 1} if kind == "batch" else {}
    app.handle(job, **options)({"in_thread": in_thread(blocks), "async": waits}.get(kind, blocks))
    app.broker.fill("work", [b"1"])

    async with app.open() as runtime:
        await began.wait()
        runtime.drain()
        app.broker.expire("work")
        for _ in range(20):
            mock_clock.jump(1)
            await trio.testing.wait_all_tasks_blocked()
        may_end.set()

    (record,) = [each for each in caplog.messages if "was lost" in each]
    assert ("its processing is cancelled" in record) is (kind == "async")
    assert ("runs on in a thread" in record) is (kind != "async")
    assert "Unless the message was deleted" in record


@pytest.mark.parametrize("uses_loop", [False, True])
def test_a_decorator_that_passes_a_coroutine_on_keeps_its_context_and_its_loop(loop, uses_loop):
    tenant = ContextVar("tenant")
    seen = []

    async def work(delivery):
        await loop.sleep(0)
        seen.append((tenant.get(), delivery.attempt, threading.current_thread()))

    @functools.wraps(work)
    def decorated(delivery):
        if uses_loop:
            (trio.current_time if loop.name == "trio" else asyncio.get_running_loop)()
        tenant.set(delivery.message)
        return work(delivery)

    app = App(MemoryBroker(), loop=loop.name)
    app.handle(JOB)(decorated)

    @loop.run
    async def _():
        async with app.testing() as test:
            await app.publish_many(JOB, [7, 8])
            await test.finished()

    assert seen == [(7, 1, threading.current_thread()), (8, 1, threading.current_thread())]
