"""The recipes of docs/long-jobs.md, on PostgreSQL. The tests supply the reader's own module, `documents`."""

import os
import shlex
import signal
import sys
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import psycopg
import pytest
import trio

from actors.admin import DeadLetters
from links.sql import Table
from tests.docs.processes import running
from tests.support.manual_pages import Page
from tests.support.waiting import PATIENCE, block_until, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

PAGE = Page("long-jobs")
EXPORTS, POOL = PAGE.blocks("python")

KILLED_STEPS = """
import os, signal

async def write_page(export_id, page):
    os.kill(os.getpid(), signal.SIGKILL)

def typeset(number):
    if number == 1:
        os.kill(os.getpid(), signal.SIGKILL)
"""
WAITING_STEPS = """
import pathlib, time

async def write_page(export_id, page):
    import trio
    pathlib.Path("started").touch()
    await trio.sleep_forever()

def typeset(number):
    pathlib.Path("started").touch()
    deadline = time.monotonic() + 60
    while not pathlib.Path("finish").exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)
"""


def edited(code, old, new):
    assert code.count(old) == 1
    return code.replace(old, new)


@pytest.fixture
def sql(database, monkeypatch):
    """Create the page's tables, and return a function that runs a statement and returns any rows."""
    monkeypatch.setenv("DATABASE_URL", database)
    with psycopg.connect(database, autocommit=True) as connection:

        def run(statement, *values):
            cursor = connection.execute(statement, values)
            return cursor.fetchall() if cursor.description else None

        for block in PAGE.blocks("sql"):
            run(block)
        run(Table.standard("run_export").ddl("postgresql"))
        run(Table.standard("make_pdf").ddl("postgresql"))
        yield run


@pytest.fixture
def load(sql, monkeypatch):
    """Return a function that loads the export service anew, with an app and a broker of its own."""

    def load(write_page, code=EXPORTS):
        monkeypatch.setitem(sys.modules, "documents", SimpleNamespace(write_page=write_page))
        names = {}
        exec(code, names)  # noqa: S102 -- our own page
        return SimpleNamespace(**names)

    return load


def add_export(sql, export_id, pages):
    sql("INSERT INTO exports (id, pages) VALUES (%s, %s)", export_id, pages)
    sql("INSERT INTO run_export (body) VALUES (%s)", b"%d" % export_id)


def progress(sql):
    return sql("SELECT state, done FROM exports ORDER BY id")


@contextmanager
def worker(folder, code, steps, arguments=("run", "worker:app")):
    """Run the command in a process group of its own, as a shell does, and leave none of its children behind."""
    (folder / "worker.py").write_text(code)
    (folder / "documents.py").write_text(steps)
    with running(folder, "-m", "actors.cli", *arguments, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


async def test_the_row_shows_the_progress_of_more_slices_than_there_are_attempts(sql, load):
    seen = []

    async def write_page(export_id, page):
        seen.extend(progress(sql))

    add_export(sql, 1, pages=8)
    assert progress(sql) == [("queued", 0)]
    async with load(write_page).app.open() as runtime:
        await runtime.wait_for("run_export", acked=1, within=PATIENCE)

    assert seen == [("running", done) for done in range(8)]
    assert progress(sql) == [("finished", 8)]


@pytest.mark.every_case
@pytest.mark.parametrize("last_page", [0, 2], ids=["waiting", "running"])
async def test_a_cancelled_export_stops_after_the_current_page(last_page, sql, load):
    written = []

    def cancel_if_due():
        if len(written) == last_page:
            sql("UPDATE exports SET state = 'cancelled'")

    async def write_page(export_id, page):
        written.append(page)
        cancel_if_due()

    add_export(sql, 1, pages=8)
    cancel_if_due()
    async with load(write_page).app.open() as runtime:
        await runtime.wait_for("run_export", acked=1, within=PATIENCE)

    assert len(written) == last_page
    assert sql("SELECT state FROM exports") == [("cancelled",)]


async def test_a_deploy_during_every_slice_repeats_no_page_and_uses_no_attempt(sql, load):
    written = []
    runtimes = []

    async def write_page(export_id, page):
        await until(lambda: runtimes)
        runtimes.pop().drain()
        written.append(page)

    add_export(sql, 1, pages=8)
    for _ in range(6):
        async with load(write_page).app.open() as runtime:
            runtimes.append(runtime)
            with trio.fail_after(PATIENCE):
                await runtime.finished()

    assert written == [1, 2, 3, 4, 5, 6]
    assert sql("SELECT attempt FROM run_export") == [(1,)]


async def test_the_failures_of_all_slices_add_up_and_a_replay_goes_on_from_there(sql, load):
    calls = []

    async def fail_once_for_each_page(export_id, page):
        calls.append(page)
        if calls.count(page) == 1:
            raise ConnectionError

    service = load(fail_once_for_each_page, edited(EXPORTS, "concurrency=8", "on_error=RetryAfter(0.01)"))
    add_export(sql, 1, pages=6)
    async with service.app.open() as runtime:
        await runtime.wait_for("run_export", dead_lettered=1, within=PATIENCE)
        assert progress(sql) == [("failed", 4)]
        await DeadLetters(service.app.subscription(service.RUN_EXPORT)).replay()
        await runtime.wait_for("run_export", acked=1, within=PATIENCE)

    assert calls == [1, 1, 2, 2, 3, 3, 4, 4, 5, 5, 6, 6]
    assert progress(sql) == [("finished", 6)]


@pytest.mark.parametrize(
    ("code", "crashes", "state"),
    [
        pytest.param(EXPORTS, 1, "failed", id="recipe"),
        pytest.param(edited(EXPORTS, 'return DeadLetter("crashed")', "pass"), 2, "running", id="without-the-check"),
    ],
)
def test_the_application_learns_that_a_job_keeps_crashing(code, crashes, state, sql, tmp_path):
    add_export(sql, 1, pages=1)
    sql("UPDATE run_export SET attempt = 5")  # as after four crashes
    for _ in range(crashes):
        with worker(tmp_path, code, KILLED_STEPS) as process:
            assert process.wait(60) == -signal.SIGKILL
        sql("UPDATE run_export SET locked_until = now()")  # instead of waiting for the lease

    with worker(tmp_path, code, KILLED_STEPS) as process:
        block_until(lambda: sql("SELECT id FROM dead_run_export"), process)
    assert progress(sql) == [(state, 0)]


async def test_a_healthy_job_that_shared_every_crash_fails_too(sql, load):
    async def write_page(export_id, page): ...

    add_export(sql, 1, pages=1)
    sql("UPDATE run_export SET attempt = 6")  # as after five crashes
    async with load(write_page).app.open() as runtime:
        await runtime.wait_for("run_export", dead_lettered=1, within=PATIENCE)
    assert progress(sql) == [("failed", 0)]


@pytest.fixture(params=["trio", "asyncio"])
def pool_program(request):
    return edited(POOL, "lifespan=lifespan", f"lifespan=lifespan, loop={request.param!r}")


@pytest.mark.costly
def test_ctrl_c_lets_a_step_in_the_pool_finish(pool_program, sql, tmp_path):
    sql("INSERT INTO make_pdf (body) VALUES ('1')")
    with worker(tmp_path, pool_program, WAITING_STEPS) as process:
        block_until((tmp_path / "started").exists, process)
        os.killpg(process.pid, signal.SIGINT)
        block_until(lambda: "draining" in (tmp_path / "log").read_text(), process)
        (tmp_path / "finish").touch()
        assert process.wait(60) == 0

    assert sql("SELECT id FROM make_pdf UNION SELECT id FROM dead_make_pdf") == []
    assert "Traceback" not in (tmp_path / "log").read_text()


@pytest.mark.costly
def test_a_broken_pool_stops_the_worker_and_counts_as_a_crash(pool_program, sql, tmp_path):
    sql("INSERT INTO make_pdf (body, attempt) VALUES ('1', 5)")
    for _ in ("the last attempt", "the extra try"):
        with worker(tmp_path, pool_program, KILLED_STEPS) as process:
            assert process.wait(60) == 1
        assert "BrokenProcessPool" in (tmp_path / "log").read_text()

    sql("INSERT INTO make_pdf (body) VALUES ('2')")
    with worker(tmp_path, pool_program, KILLED_STEPS) as process:
        block_until(lambda: not sql("SELECT id FROM make_pdf"), process)
    assert sql("SELECT body FROM dead_make_pdf") == [(b"1",)]


def test_without_fail_fast_a_broken_pool_fails_later_jobs(sql, tmp_path):
    code = edited(POOL, "concurrency=2, failures={BrokenProcessPool: FailFast()}", "max_attempts=1")
    sql("INSERT INTO make_pdf (body) VALUES ('1'), ('2')")
    with worker(tmp_path, code, KILLED_STEPS) as process:
        block_until(lambda: not sql("SELECT id FROM make_pdf"), process)
    assert sql("SELECT body FROM dead_make_pdf ORDER BY body") == [(b"1",), (b"2",)]


def test_the_watched_command_frees_a_running_job_on_the_signal_that_watchfiles_sends(sql, tmp_path):
    command = shlex.split(PAGE.blocks("sh")[0])[-1]
    program, *arguments = shlex.split(command)
    assert program == "trio-settlement"
    add_export(sql, 1, pages=1)
    with worker(tmp_path, EXPORTS, WAITING_STEPS, arguments) as process:
        block_until((tmp_path / "started").exists, process)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0

    assert "the grace period of 0 s ended" in (tmp_path / "log").read_text()
    assert sql("SELECT locked_until, due <= now() FROM run_export") == [(None, True)]
