"""Operators pause jobs, choose a worker's jobs, and see the jobs that have no handler."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from actors import App, Instrument, Job, Runtime, Subscription
from actors.cli.application import consumed_names, subscriptions_of
from actors.cli.commands import command
from actors.runtime import unconsumed
from links.errors import LinkRefused
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

EMAILS = Job("emails", int)
ORDERS = Job("orders", int, unique_key=True)
INVOICES = Job("invoices", int, unique_key=True)
DATABASE = Path("shop.db")
YEARLY = "0 3 1 1 *"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("actors.admission.pauses.INTERVAL", 0.02)


@pytest.fixture
def call(monkeypatch):
    """Gives a function that runs a command on an application, and checks its exit code."""

    def run_command(application, line, code=0):
        monkeypatch.setattr("actors.cli.application.load", lambda _: application)
        verb, *options = line.split()
        result = CliRunner().invoke(command, [verb, "shop:app", *options], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    return run_command


async def accept(delivery): ...


def shop(broker=None, **options):
    """Return an app that handles two jobs and only publishes a third, and its pauses."""
    database = SqlBroker(DATABASE)
    pauses = database.pauses()
    app = App(broker or database, pauses=pauses, **options)
    app.handle(EMAILS)(accept)
    app.handle(ORDERS)(accept)
    app.add(INVOICES)
    return app, pauses


def sql(statement):
    with closing(sqlite3.connect(DATABASE, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def column(result, key):
    return {row["subscription"]: row[key] for row in map(json.loads, result.stdout.splitlines())}


def paused(runtime):
    return {name for name, each in runtime.statistics().items() if each.paused}


def names(subscriptions):
    return [each.name for each in subscriptions]


# --- pauses


def test_a_job_runs_only_while_neither_the_program_nor_an_operator_pauses_it(loop, caplog):
    app, pauses = shop(MemoryBroker(), loop=loop.name)

    @loop.run
    async def _():
        async with app.open(create=True) as runtime:
            runtime.pause("emails")
            await pauses.pause(EMAILS)
            await pauses.pause(ORDERS)
            await runtime.wait_until(lambda: "orders" in paused(runtime))
            await pauses.resume(EMAILS)
            await pauses.resume(ORDERS)
            await runtime.wait_until(lambda: "orders" not in paused(runtime))
            assert paused(runtime) == {"emails"}

            await pauses.pause(ORDERS)
            await runtime.wait_until(lambda: "orders" in paused(runtime))
            runtime.resume("orders")
            runtime.resume("emails")
            await runtime.wait_until(lambda: "emails" not in paused(runtime))
            assert paused(runtime) == {"orders"}

    assert caplog.text.count("`trio-settlement resume MODULE:APP -s emails`") == 1


async def test_only_a_worker_needs_the_database_of_the_pauses():
    app, _ = shop(MemoryBroker())
    async with app.open(consume=False):
        await app.publish(EMAILS, 1)
    with pytest.raises(LinkRefused, match=r"shop\.db"):
        async with app.open():
            pass


@pytest.mark.parametrize("separate", [False, True])
async def test_a_test_never_reaches_the_real_pauses(separate):
    app, pauses = shop(MemoryBroker() if separate else None)
    async with app.testing():
        with pytest.raises(RuntimeError, match="this test has replaced"):
            await pauses.pause(EMAILS)
    async with app.open(broker=MemoryBroker(), create=True):
        pass
    async with app.open(broker=SqlBroker(Path("test.db")), create=True) as runtime:
        if not separate:
            await pauses.pause(EMAILS)
            await runtime.wait_until(lambda: paused(runtime))
    assert not await trio.Path(DATABASE).exists()


async def test_bad_arguments_are_refused_without_connecting():
    database = SqlBroker(DATABASE)
    for wrong in (database, database.pauses, "paused_jobs"):
        with pytest.raises(TypeError, match="pauses must be"):
            App(database, pauses=wrong)
    with pytest.raises(ValueError, match="table name"):
        database.pauses("")
    for name in (None, "", "x" * 256, "a\0"):
        with pytest.raises((TypeError, ValueError), match="nothing was paused"):
            await database.pauses().pause(name)


def test_the_commands_pause_show_and_resume(call):
    app, _ = shop()
    assert "paused_jobs" in call(app, "create --dry-run").stdout
    call(app, "create")
    assert "emails: paused;" in call(app, "pause -s emails").stdout
    assert column(call(app, "pause -s emails -s invoices --json"), "changed") == {"emails": False, "invoices": True}
    assert column(call(app, "stats --json"), "paused") == {"emails": True, "orders": False, "invoices": True}
    assert call(app, "stats").stdout.count("paused since") == 2
    call(app, "check --strict")
    assert column(call(app, "resume -s emails -s orders --json"), "changed") == {"emails": True, "orders": False}
    assert sql("SELECT job FROM paused_jobs") == [("invoices",)]

    sql("DROP TABLE paused_jobs")
    assert "paused_jobs: error" in call(app, "check", 1).stdout
    assert "trio-settlement create" in call(app, "pause -s emails", 3).stderr
    assert set(column(call(app, "stats --json", 3), "paused").values()) == {None}


def test_a_wrong_or_missing_name_changes_nothing_but_a_stale_pause_can_be_ended(call):
    app, pauses = shop()
    call(app, "create")
    trio.run(pauses.pause, "removed")
    for line in ("pause", "resume", "pause -s emails -s Orders", "pause -s removed", "resume -s removed -s typo"):
        assert "nothing was changed; available: emails" in call(app, line, 2).stderr
    assert sql("SELECT job FROM paused_jobs") == [("removed",)]
    assert "removed: paused since" in call(app, "stats").stderr
    call(app, "resume -s removed")
    assert sql("SELECT job FROM paused_jobs") == []


def test_without_a_table_the_command_says_how_to_add_one(call):
    app = App(MemoryBroker())
    app.add(EMAILS)
    assert "pauses=database.pauses()" in call(app, "pause -s emails", 2).stderr


# --- run --only and --except


@pytest.mark.parametrize("options", ["--only emails --only emails", "--except orders --except invoices"])
def test_a_job_that_is_left_out_is_still_published_scheduled_and_monitored(call, options):
    class Visitor(Instrument):
        async def run_alongside(self, runtime):
            await app.publish(ORDERS, 1)
            await app.publish(EMAILS, 1)
            await runtime.wait_for("emails", acked=1)
            assert names(unconsumed(runtime)) == ["orders", "invoices"]
            assert names(runtime.schedules) == ["orders"]
            runtime.drain()

    app, _ = shop(instruments=[Visitor()])
    app.schedule(ORDERS, YEARLY, 7)
    call(app, "create")
    assert column(call(app, f"run --json {options}"), "acked") == {"emails": 1}
    assert sql("SELECT attempt FROM orders WHERE unique_key IS NULL") == [(1,)]


def test_a_choice_that_must_be_a_mistake_starts_nothing(call):
    app, _ = shop()
    plain = Subscription(MemoryBroker().queue("emails"), accept)
    for application, options, error in [
        (app, "--only emails,orders", "repeat the option for each job; available: emails, orders"),
        (app, "--except typo", "no job is named 'typo'"),
        (app, "--only invoices", "has no handler"),
        (app, "--only emails --except orders", "not both"),
        (app, "--except emails --except orders", "leaves no job"),
        ([plain], "--except emails", "leaves no job"),
        (Runtime(plain), "--only emails", "do not apply to a Runtime"),
    ]:
        assert error in call(application, f"run {options}", 2).stderr


# --- jobs without a handler


async def test_describing_the_other_jobs_repeats_no_name_and_refuses_no_app():
    database = SqlBroker(DATABASE)
    app = App(database)
    uncounted = Table("bare", id="id", payload="body", locked_until="locked_until")
    app.add(EMAILS, ORDERS, Job("uncounted", int, table=uncounted))
    app.add(Subscription(database.queue(EMAILS), accept, name="mailer"))
    app.add(Subscription(MemoryBroker().queue("orders"), accept))
    assert consumed_names(app) == {"mailer", "orders"}
    assert names(subscriptions_of(app)) == ["mailer", "orders", "orders (job)", "uncounted"]
    async with app.open(create=True) as runtime:
        assert names(unconsumed(runtime)) == ["orders (job)", "uncounted"]


def test_the_commands_work_for_an_app_without_any_handler(call):
    app = App(SqlBroker(DATABASE))
    assert "knows no job" in call(app, "stats", 2).stderr
    app.add(EMAILS, INVOICES)
    assert all(column(call(app, "stats --json", 3), "error").values())
    call(app, "create")
    sql("INSERT INTO invoices (body, unique_key) VALUES ('1', 'elsewhere@2200-01-01T03:00:00+00:00')")
    assert column(call(app, "stats --json"), "ready") == {"emails": 0, "invoices": 1}
    assert call(app, "stats").stdout.count("no handler here") == 2
    assert "2 checked" in call(app, "check --strict").stdout
    assert "invoices: cancelled" in call(app, "cancel-ticks elsewhere").stdout
    sql("DROP TABLE emails")
    assert column(call(app, "check --json", 1), "level") == {"emails": "error"}


def test_a_scheduled_job_fails_a_strict_check_only_if_nothing_handles_it(call):
    app, _ = shop()
    app.schedule(INVOICES, YEARLY, 7)
    call(app, "create")
    sql("INSERT INTO invoices (body) VALUES ('1')")
    assert "invoices is scheduled but has no handler here" in call(app, "check --strict").stderr
    sql("UPDATE invoices SET due = due - 3600")
    assert "nothing seems to handle it" in call(app, "check --strict", 1).stdout
    call(app, "pause -s invoices")
    call(app, "check --strict")
    call(app, "resume -s invoices")
    sql("INSERT INTO invoices (body, locked_until) SELECT body, due + 7200 FROM invoices")  # another app is at work
    call(app, "check --strict")
