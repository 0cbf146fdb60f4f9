"""Every command takes an app."""

import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from actors.cli.commands import command
from tests.support.programs import ROOT

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

WORKER = """
import asyncio, contextlib, os, trio
from actors import App, Job, Subscription
from actors.portal import in_asyncio
from links.sql import SqlBroker, Table

LOOP, START = os.environ.get("LOOP", "trio"), os.environ.get("START")
library = {"trio": trio, "asyncio": asyncio}[LOOP]
EMAILS, REPORTS = Job("emails", str), Job("reports", int, unique_key=True)

@contextlib.asynccontextmanager
async def lifespan():
    print("entering")
    if START == "fails":
        raise ValueError("API_TOKEN")
    await library.sleep(3600 if START == "hangs" else 0)
    try:
        yield "client"
    finally:
        print("left")

app = App(SqlBroker("sqlite:///shop.db"), lifespan=lifespan, loop=LOOP, grace=3600)
app.schedule(REPORTS, "0 3 1 1 *", 7)
app.handle(REPORTS)(lambda delivery: None)

@app.handle(EMAILS)
async def send(delivery, client):
    print("sending", delivery.message, client)
    if delivery.message == "ada":
        await app.publish(EMAILS, "bob")
    else:
        await library.sleep(3600)

async def plain_handler(delivery):
    await asyncio.sleep(0)
    print("handled on asyncio")

plain = Subscription(app.broker.queue(Table.standard("emails")), in_asyncio(plain_handler))
"""


def sql(statement):
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def call(line):
    try:
        result = CliRunner().invoke(command, line.split(), catch_exceptions=False)
    finally:
        sys.modules.pop("worker", None)
    assert result.exit_code == 0, result.output
    assert "entering" not in result.output
    return result.stdout


@pytest.fixture(autouse=True)
def worker(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "worker.py").write_text(WORKER)
    call("create worker:app")
    sql("""INSERT INTO emails (body) VALUES (CAST('"ada"' AS BLOB))""")


@contextmanager
def running(line):
    arguments = [sys.executable, "-um", "actors.cli", "run", *line.split(), "--json"]
    with subprocess.Popen(arguments, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_tools_cover_every_job_without_entering_the_lifespan():
    for table in ("dead_emails", "dead_reports"):
        sql(f"INSERT INTO {table} (body) VALUES ('1')")  # noqa: S608 -- our own names
    assert "3 checked: 0 error(s), 0 warning(s)" in call("check --strict worker:app")
    for line in ("stats", "dead list"):
        found = [json.loads(each)["subscription"] for each in call(f"{line} worker:app --json").splitlines()]
        assert found == ["reports", "emails"]
    assert call("dead replay worker:app -s emails --all") == "Replayed 1 of 1 examined.\n"
    assert call("dead list worker:app").endswith("emails:\nNo dead letters match (0 examined).\n")


def test_check_reports_the_tick_of_a_removed_schedule_until_it_is_cancelled():
    future, past = "2200-01-01T03:00:00+00:00", "2020-01-01T03:00:00+00:00"
    keys = [f"removed@{future}", f"removed@{past}", f"reports@{future}"]
    for key in keys:
        sql(f"INSERT INTO reports (body, unique_key) VALUES ('1', '{key}')")  # noqa: S608 -- our own keys
    assert f"has their name: {keys[0]};" in call("check worker:app")
    cancelled = json.loads(call("cancel-ticks worker:app removed --json"))
    assert cancelled == {"subscription": "reports", "schedule": "removed", "tick": future}
    assert sql("SELECT unique_key FROM reports ORDER BY id") == [(key,) for key in keys[1:]]
    call("check --strict worker:app")
    with pytest.raises(AssertionError, match="no tick of a schedule named 'removed' is waiting"):
        call("cancel-ticks worker:app removed")


@pytest.mark.costly
@pytest.mark.servers
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_run_serves_its_status_and_leaves_the_lifespan_after_cancelling_the_handlers(loop, monkeypatch):
    monkeypatch.setenv("LOOP", loop)
    with running("worker:app --port 0") as process:
        messages = (json.loads(line)["message"] for line in process.stderr)
        url = next(messages).removeprefix("status page: ")
        assert [process.stdout.readline() for _ in range(3)] == [
            "entering\n",
            "sending ada client\n",
            "sending bob client\n",
        ]
        for path in ("ready", "status.json", "metrics"):
            with urlopen(f"{url}/{path}") as response:  # noqa: S310 -- the worker on loopback
                assert response.status == 200
                if path == "status.json":
                    assert json.load(response)["app"] == "worker:app"
        process.terminate()
        assert any("3600 s to finish" in each for each in messages)
        process.send_signal(signal.SIGINT)
        assert (process.stdout.readline(), process.wait()) == ("left\n", 130)
    assert sql("SELECT body, locked_until FROM emails") == [(b'"bob"', None)]


@pytest.mark.servers
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
@pytest.mark.parametrize(("start", "code"), [("fails", 1), ("hangs", 0)])
def test_a_lifespan_that_does_not_start_claims_nothing(loop, start, code, monkeypatch):
    monkeypatch.setenv("LOOP", loop)
    monkeypatch.setenv("START", start)
    with running("worker:app") as process:
        assert process.stdout.readline() == "entering\n"
        if start == "hangs":
            process.terminate()
        assert ("API_TOKEN" in process.stderr.read(), process.wait()) == (start == "fails", code)
    assert sql("SELECT attempt, locked_until FROM emails") == [(1, None)]


@pytest.mark.servers
def test_run_has_a_loop_for_the_asyncio_handlers_of_plain_subscriptions():
    with running("worker:plain") as process:
        assert process.stdout.readline() == "handled on asyncio\n"
        process.terminate()
        assert (json.loads(process.stdout.read())["acked"], process.wait()) == (1, 0)
