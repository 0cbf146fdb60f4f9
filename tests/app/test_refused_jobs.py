"""When `run` is refused because of some jobs, it names the options that start the others."""

import json
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from actors.cli.commands import command
from tests.support.programs import ROOT

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

WORKER = """
import os
from actors import App, Job, Runtime
from links.sql import Inbox, InboxTable, SqlBroker

app = App(SqlBroker("sqlite:///shop.db"), loop=os.environ.get("LOOP", "trio"))
inbox = Inbox(InboxTable.standard("inbox"), app.broker)

async def handle(delivery):
    print("handled", delivery.source)

REPORTS = Job("reports", int, unique_key=True)
app.schedule(REPORTS, "0 3 1 1 *", 7)
app.handle(REPORTS)(handle)
app.handle(Job("emails", int))(handle)
app.handle(Job("orders", int))(inbox.tracked(handle, consumer="orders", id=lambda delivery: delivery.id))

runtime = Runtime(*(app.subscription(Job(name, int)) for name in ("reports", "emails")))
"""


def sql(statement):
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as connection:
        connection.execute(statement)


def call(line):
    try:
        return CliRunner().invoke(command, shlex.split(line), catch_exceptions=False)
    finally:
        sys.modules.pop("worker", None)


def advice_of(line):
    """Run a worker that is refused, and return the options that its last line advises, if any."""
    result = call(f"run {line} --json")
    assert result.exit_code == 3, result.output
    last = json.loads(result.stderr.splitlines()[-1])
    return last["message"].partition(", use ")[2] if last["level"] == "info" else None


@pytest.fixture(autouse=True)
def worker(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "worker.py").write_text(WORKER)
    result = call("create worker:app")
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("dropped", "line", "advice"),
    [
        (["emails"], "worker:app", "--except emails"),
        (["dead_reports", "emails"], "worker:app", "--except reports --except emails"),
        (["reports"], "worker:app", "--except reports"),
        (["emails"], "worker:app --except orders", "--except orders --except emails"),
        (["emails"], "worker:app --only emails --only orders", "--only orders"),
        (["emails"], "worker:app --only emails", None),
        (["dead_reports", "emails", "orders"], "worker:app", None),
        (["emails"], "worker:runtime", None),
    ],
)
def test_the_advice_leaves_out_the_refused_jobs_if_that_leaves_any(dropped, line, advice):
    for table in dropped:
        sql(f"DROP TABLE {table}")
    assert advice_of(line) == advice


def test_a_job_whose_inbox_is_refused_is_left_out():
    sql("DROP TABLE inbox")
    assert advice_of("worker:app") == "--except orders"


def test_a_refused_connection_gets_no_advice():
    Path("shop.db").unlink()
    assert advice_of("worker:app") is None


@pytest.mark.costly
@pytest.mark.servers
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_the_advice_starts_the_other_jobs_even_if_the_refused_one_has_a_schedule(loop, monkeypatch):
    monkeypatch.setenv("LOOP", loop)
    sql("DROP TABLE reports")
    sql("INSERT INTO emails (body) VALUES ('1')")
    run = [sys.executable, "-um", "actors.cli", "run", "worker:app"]
    refused = subprocess.run(run, text=True, capture_output=True, check=False)
    assert refused.stderr.endswith("use --except reports\n")

    with subprocess.Popen([*run, "--except", "reports"], text=True, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == "handled emails\n"
        finally:
            process.kill()
