"""By default, only a few of the application's transactions notify at once, and workers look for the others' rows."""

import uuid
from contextlib import ExitStack
from itertools import pairwise

import psycopg
import pytest
import trio

from actors import App, Job
from links.sql import SqlBroker, Table, insert, insert_many, replace
from links.sql.consuming.look_ahead import Upcoming
from links.sql.consuming.polling import PollSchedule
from links.sql.model.timing import TIMING
from links.sql.postgres import notify_gate
from tests.servers.pgbouncer import pgbouncer
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_variants import record_calls
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

JOBS = {name: Job(name, int, unique_key=True) for name in "abcde"}
NEVER = 600.0
WRITES = {
    "insert": lambda connection, job, **options: insert(connection, job, 1, **options),
    "insert_many": lambda connection, job, **options: insert_many(connection, job, [1, 2], **options),
    "replace": lambda connection, job, **options: replace(connection, job, uuid.uuid4().hex, 1, **options),
}


@pytest.fixture
def run(database):
    run = PostgresTables(database).run
    run("".join(Table.standard(name, unique_key=True).ddl("postgresql") for name in JOBS))
    return run


@pytest.fixture
def same_second(monkeypatch):
    monkeypatch.setattr(notify_gate, "_SECOND", "0")


@pytest.fixture
def begin(database, run):
    """Return a function that leaves a transaction open for each job that it is given, and returns the connections."""

    def begin(names, write="insert", url=database, **options):
        connections = []
        for name in names:
            connections.append(psycopg.connect(url))
            stack.callback(connections[-1].close)
            WRITES[write](connections[-1], JOBS[name], **options)
        return connections

    with ExitStack() as stack:
        yield begin


@pytest.fixture
def commit(database):
    """Return a function that commits transactions in turn, and returns what each has announced."""

    def announced_by(connection):
        heard.clear()
        connection.commit()
        listening.execute("NOTIFY a, 'end'")  # it arrives after the earlier ones, and before its statement ends
        words = [each.channel if each.channel in JOBS else f"crowded({each.payload})" for each in heard[:-1]]
        return " ".join(words)

    heard = []
    with psycopg.connect(database, autocommit=True) as listening:
        listening.add_notify_handler(heard.append)
        for channel in (*JOBS, notify_gate.CROWDED):
            listening.execute(f'LISTEN "{channel}"')
        yield lambda connections: [announced_by(each) for each in connections]


@pytest.mark.parametrize("write", WRITES)
def test_only_a_few_open_transactions_notify(same_second, begin, commit, write):
    assert commit(begin("aaaab", write)) == ["a", "a crowded(a)", "", "", "b"]
    assert commit(begin("abcdea", write)) == ["a", "b", "c", "d crowded()", "", ""]
    assert commit(begin("aaa", write, notify=True)) == ["a", "a", "a"]


def test_a_rollback_frees_its_slots_even_behind_a_pooler(database, same_second, begin, commit):
    with pgbouncer(database) as url:
        for connection in begin("aabc", url=url):
            connection.rollback()
        assert commit(begin("aaa", url=url)) == ["a", "a crowded(a)", ""]


async def test_long_transactions_silence_no_later_one_and_collect_no_locks(run, begin, commit):
    locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    first, *_ = begin("aabc")
    [(started,)] = run("SELECT now()")
    await until(lambda: run("SELECT now() - interval '1 second'")[0][0] > started, within=30)
    insert(first, JOBS["a"], 1)
    assert first.execute(locks).fetchall() == [(2,)]
    assert commit(begin("a")) == ["a"]


@pytest.mark.parametrize("function", ["pg_notify", "pg_try_advisory_xact_lock(integer, integer)"])
def test_a_role_that_may_not_call_a_function_still_inserts(database, run, function):
    role = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(database) as connection, connection.transaction(force_rollback=True):
        connection.execute(f"REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC")
        connection.execute(f"CREATE ROLE {role}; GRANT ALL ON a TO {role}; SET ROLE {role}")
        for write in WRITES.values():
            write(connection, JOBS["a"])
        assert connection.execute("SELECT count(*) FROM a").fetchall() == [(4,)]


@pytest.mark.parametrize(("names", "delay", "looking"), [("aaa", None, 1), ("abcde", None, 2), ("abcde", 1.5, 2)])
async def test_a_worker_finds_a_row_that_was_not_announced(
    database, same_second, begin, monkeypatch, *, names, delay, looking
):
    """The further looks are held back until the silent transaction has committed, however slow the machine is."""
    look_again = PollSchedule.look_again
    asked = []
    monkeypatch.setattr(PollSchedule, "look_again", lambda schedule: asked.append(schedule))  # noqa: PLW0108 -- a method
    monkeypatch.setattr(TIMING, "routine_look_ahead", NEVER)
    listening = record_calls(monkeypatch, PollSchedule, "catch_up")
    looks = record_calls(monkeypatch, Upcoming, "run_merged")
    app = App(SqlBroker(database, poll_interval=NEVER))
    for name in "ae":
        app.handle(JOBS[name], concurrency=8)(lambda _: None)
    async with app.open() as runtime:
        await until(lambda: len(listening) == 2 and looks, within=30)
        notifying = begin(names[:-1])
        (silent,) = begin(names[-1], delay=delay)
        for connection in notifying:
            connection.commit()
        await runtime.wait_for("a", acked=names[:-1].count("a"), within=30)
        await until(lambda: len(asked) == looking, within=30)
        silent.commit()
        for schedule in asked:
            look_again(schedule)
        await runtime.wait_for(names[-1], acked=names.count(names[-1]), within=30)


async def test_further_looks_are_few_and_can_share_a_query(autojump_clock):
    async def poll():
        while True:
            await schedule.until_due()
            assert not schedule.woken
            schedule.polling()
            polls.append(trio.current_time())

    schedule = PollSchedule(NEVER)
    polls = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poll)
        for _ in range(90):
            await trio.sleep(0.01)
            schedule.look_again()
        await trio.sleep(NEVER / 2)  # The interval varies by a fifth.
        nursery.cancel_scope.cancel()
    assert [time for time in polls if time % 0.25 == 0] == [0, 0.25, 0.5, 0.75, 1, 1.25]
    # A transaction that has skipped its notification may take a while to commit, whatever the interval.
    assert max(later - earlier for earlier, later in pairwise(polls)) < 2
    assert 60 < polls[-1] < 65
    assert len(polls) < 90
