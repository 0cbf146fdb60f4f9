"""The recipes of docs/long-jobs.md, on PostgreSQL. The tests supply the reader's own module, `documents`."""

import json
import os
import shlex
import signal
import sqlite3
import sys
from contextlib import closing, contextmanager, suppress
from types import ModuleType, SimpleNamespace

import psycopg
import pytest
import trio

from actors.admin import DeadLetters
from links.sql import Table
from tests.docs.processes import running
from tests.docs.recipe_workers import crashing, edited, statement_runner, two_workers, wait_for_the_crash
from tests.support.manual_pages import Page
from tests.support.waiting import PATIENCE, block_until, until

pytestmark = pytest.mark.servers

PAGE = Page("long-jobs")
SLICES, EXPORTS, IN_THREADS, ASYNCIO_PART, POOL = PAGE.blocks("python")
ON_ASYNCIO = IN_THREADS.partition("URL = ")[0] + ASYNCIO_PART

FLAKY_STEPS = """
import pathlib, time

def write(page):
    calls = pathlib.Path(f"page-{page}")
    with calls.open("a") as file:
        file.write(".")
    deadline = time.monotonic() + 120
    while page == 1 and len(calls.read_text()) < 2:  # Both copies of the first slice run at once.
        assert time.monotonic() < deadline
        time.sleep(0.02)
    if page % 20 == 0 and len(calls.read_text()) == 1:
        raise ConnectionError
"""
FAILING_STEPS = """
def write(page):
    if page == 2:
        raise ConnectionError
"""
WRITE_PAGE = {
    EXPORTS: "import trio\nasync def write_page(export_id, page): await trio.to_thread.run_sync(write, page)",
    IN_THREADS: "def write_page(export_id, page): write(page)",
    ON_ASYNCIO: "import asyncio\nasync def write_page(export_id, page): await asyncio.to_thread(write, page)",
}
"""For each variant of the handler, the `write_page` that it needs. That calls the blocking function `write`."""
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


@pytest.fixture
def sql(database, monkeypatch):
    """Create the page's tables, and return a function that runs a statement and returns any rows."""
    monkeypatch.setenv("DATABASE_URL", database)
    with psycopg.connect(database, autocommit=True) as connection:
        run = statement_runner(connection)
        for block in PAGE.blocks("sql"):
            run(block)
        run(Table.standard("run_export").ddl("postgresql"))
        run(Table.standard("make_pdf").ddl("postgresql"))
        yield run


@pytest.fixture
def load(sql, monkeypatch):
    """Return a function that loads the export service anew, with an app and a broker of its own."""
    slices = ModuleType("slices")
    monkeypatch.setitem(sys.modules, "slices", slices)
    exec(SLICES, vars(slices))  # noqa: S102 -- our own page

    def load(write_page, code=EXPORTS):
        monkeypatch.setitem(sys.modules, "documents", SimpleNamespace(write_page=write_page))
        names = {}
        exec(code, names)  # noqa: S102 -- our own page
        return SimpleNamespace(**names)

    return load


def slice_body(export_id, page):
    return json.dumps({"export_id": export_id, "page": page}).encode()


def add_export(sql, export_id, pages):
    sql("INSERT INTO exports (id, pages) VALUES (%s, %s)", export_id, pages)
    sql("INSERT INTO run_export (body) VALUES (%s)", slice_body(export_id, 1))


def progress(sql):
    return sql("SELECT state, done FROM exports ORDER BY id")


def with_quick_retries(code):
    return "from settlement import RetryAfter\n" + edited(
        code, "max_attempts=", "on_error=RetryAfter(0.01), max_attempts="
    )


@contextmanager
def worker(folder, code, steps, arguments=("run", "worker:app")):
    """Run the command in a process group of its own, as a shell does, and leave none of its children behind."""
    (folder / "worker.py").write_text(code)
    (folder / "slices.py").write_text(SLICES)
    (folder / "documents.py").write_text(steps)
    with running(folder, "-m", "actors.cli", *arguments, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def check_a_long_export(folder, sql, code, steps, slices=SLICES):
    """Export 150 pages through failures, a doubled slice and a crash. A trigger must copy new slices to `inserted`."""
    (folder / "slices.py").write_text(slices)
    (folder / "documents.py").write_text(FLAKY_STEPS + steps)
    program = crashing(with_quick_retries(code), "delivery.message.page == 70")
    add_export(sql, 1, pages=150)
    sql("INSERT INTO run_export (body) VALUES (%s)", slice_body(1, 1))
    with two_workers(folder, program) as workers:
        survivor = wait_for_the_crash(workers)
        sql("UPDATE run_export SET locked_until = NULL")  # instead of waiting for the lease
        block_until(lambda: not sql("SELECT id FROM run_export"), survivor)

    assert progress(sql) == [("finished", 150)]
    assert sorted(json.loads(body)["page"] for (body,) in sql("SELECT body FROM inserted")) == [1, *range(1, 151)]
    assert sql("SELECT id FROM dead_run_export") == []


@pytest.mark.costly
@pytest.mark.parametrize("code", WRITE_PAGE, ids=["trio", "def", "asyncio"])
@pytest.mark.postgres
def test_each_slice_is_inserted_once_despite_failures_and_a_crash(code, sql, tmp_path):
    sql("""
        CREATE TABLE inserted (body bytea);
        CREATE FUNCTION copy_slice() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO inserted VALUES (NEW.body); RETURN NULL; END';
        CREATE TRIGGER copy_slice AFTER INSERT ON run_export FOR EACH ROW EXECUTE FUNCTION copy_slice()
    """)
    check_a_long_export(tmp_path, sql, code, WRITE_PAGE[code])


@pytest.mark.sqlite
def test_the_chain_on_sqlite(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", f"sqlite:///{tmp_path}/shop.db")
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None, timeout=PATIENCE)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.executescript(PAGE.blocks("sql")[0] + Table.standard("run_export").ddl("sqlite"))
        connection.executescript("""
            CREATE TABLE inserted (body blob);
            CREATE TRIGGER copy_slice AFTER INSERT ON run_export BEGIN INSERT INTO inserted VALUES (NEW.body); END
        """)

        def sql(statement, *values):
            return connection.execute(statement.replace("%s", "?"), values).fetchall()

        check_a_long_export(tmp_path, sql, EXPORTS, WRITE_PAGE[EXPORTS], SLICES.replace("%s", "?"))


@pytest.mark.costly
@pytest.mark.parametrize("code", [IN_THREADS, ON_ASYNCIO], ids=["def", "asyncio"])
@pytest.mark.postgres
def test_a_dead_letter_fails_its_export_unless_its_page_was_saved(code, sql, tmp_path):
    add_export(sql, 1, pages=3)
    sql("INSERT INTO exports VALUES (2, 3, 1, 'running')")
    sql("INSERT INTO run_export (body, attempt) VALUES (%s, 6)", slice_body(2, 1))  # as after crashes after its commit
    with worker(tmp_path, with_quick_retries(code), FAILING_STEPS + WRITE_PAGE[code]) as process:
        block_until(lambda: len(sql("SELECT id FROM dead_run_export")) == 2, process)
    assert progress(sql) == [("failed", 1), ("running", 1)]


@pytest.mark.postgres
async def test_the_row_shows_the_progress(sql, load):
    seen = []

    async def write_page(export_id, page):
        seen.extend(progress(sql))

    add_export(sql, 1, pages=8)
    assert progress(sql) == [("queued", 0)]
    async with load(write_page).app.open() as runtime:
        await runtime.wait_for("run_export", acked=8, within=PATIENCE)

    assert seen == [("running", done) for done in range(8)]
    assert progress(sql) == [("finished", 8)]


@pytest.mark.every_case
@pytest.mark.parametrize("last_page", [0, 2], ids=["waiting", "running"])
@pytest.mark.postgres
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
    async with load(write_page).app.open():
        await until(lambda: not sql("SELECT id FROM run_export"))

    assert len(written) == last_page
    assert sql("SELECT state FROM exports") == [("cancelled",)]


@pytest.mark.postgres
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


@pytest.mark.postgres
async def test_a_replay_goes_on_from_the_page_that_failed(sql, load):
    calls = []

    async def write_page(export_id, page):
        calls.append(page)
        if page == 2 and calls.count(page) <= 5:
            raise ConnectionError

    service = load(write_page, with_quick_retries(EXPORTS))
    add_export(sql, 1, pages=3)
    async with service.app.open() as runtime:
        await runtime.wait_for("run_export", dead_lettered=1, within=PATIENCE)
        assert progress(sql) == [("failed", 1)]
        await DeadLetters(service.app.subscription(service.RUN_EXPORT)).replay()
        await runtime.wait_for("run_export", acked=3, within=PATIENCE)

    assert calls == [1, 2, 2, 2, 2, 2, 2, 3]
    assert progress(sql) == [("finished", 3)]


@pytest.mark.parametrize(
    ("code", "crashes", "state"),
    [
        pytest.param(EXPORTS, 1, "failed", id="recipe"),
        pytest.param(edited(EXPORTS, 'return DeadLetter("crashed")', "pass"), 2, "running", id="without-the-check"),
    ],
)
@pytest.mark.postgres
@pytest.mark.long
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


@pytest.mark.postgres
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
@pytest.mark.postgres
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
@pytest.mark.postgres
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


@pytest.mark.postgres
def test_without_fail_fast_a_broken_pool_fails_later_jobs(sql, tmp_path):
    code = edited(POOL, "concurrency=2, failures={BrokenProcessPool: FailFast()}", "max_attempts=1")
    sql("INSERT INTO make_pdf (body) VALUES ('1'), ('2')")
    with worker(tmp_path, code, KILLED_STEPS) as process:
        block_until(lambda: not sql("SELECT id FROM make_pdf"), process)
    assert sql("SELECT body FROM dead_make_pdf ORDER BY body") == [(b"1",), (b"2",)]


@pytest.mark.postgres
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
