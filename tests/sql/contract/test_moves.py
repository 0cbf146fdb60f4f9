"""Rows that die together, collide with earlier dead letters, or take long to move."""

import time
import uuid
from collections import Counter
from datetime import UTC, datetime

import attrs
import pymysql
import pytest
import trio

from actors import Subscription, open_runtime
from actors.admin import DeadLetters, check
from links.sql import SqlBroker, Table
from links.sql.consuming.look_ahead import LookAhead
from links.sql.leases.settler import LeaseSettler
from links.sql.model.timing import TIMING
from links.sql.postgres.session import PostgresSession
from settlement import Ack, Backoff, DeadLetter, Policy
from settlement.failures import FailureRecord
from settlement.sql import MoveToTable, RecordFailure
from tests.support.sql_databases import insert_committed
from tests.support.sql_links import settlement_for
from tests.support.sql_variants import (
    Backend,
    backends,
    linked,
    receive,
    record_calls,
    serving,
    settle,
    shorten_retry_delays,
)
from tests.support.waiting import PATIENCE, until

# ruff: noqa: S608 -- the SQL is built from test constants

pytestmark = pytest.mark.slow
POLICY = Policy(max_attempts=1, dead_letter="dead", on_error=Backoff())


async def reject_bad(delivery):
    return DeadLetter("no") if delivery.body.startswith(b"bad") else Ack()


@pytest.mark.costly
@backends()
@pytest.mark.parametrize(
    ("id_type", "row_id"),
    [pytest.param("integer", -7, marks=pytest.mark.every_case), ("text", "order 17"), ("uuid", uuid.UUID(int=17))],
)
async def test_an_id_can_die_repeatedly_and_is_restored_by_a_replay(variant, id_type, row_id, request):
    backend = Backend.of(variant, 1, request)
    jobs = Table.standard("jobs", id_type=id_type)
    jobs = jobs if backend.leased else attrs.evolve(jobs, locked_until=None)
    queue = backend.queue(jobs)
    await queue.broker.create(jobs)
    subscription = Subscription(queue, reject_bad, policy=attrs.evolve(POLICY, dead_letter="dead_jobs"))
    assert await check(subscription) == []
    async with open_runtime(subscription) as runtime:
        for number in range(1, 4):
            insert_committed(backend, jobs, b"bad %d" % number, {"n": b"\0"}, key="k", id=row_id)
            await runtime.wait_for("jobs", dead_lettered=number, within=PATIENCE)
    letters = DeadLetters(subscription)
    assert [each.body for each in await letters.list()] == [b"bad 1", b"bad 2", b"bad 3"]
    for number in range(1, 4):
        assert (await letters.replay(limit=1)).done == 1
        async with linked(queue) as link:
            (received,) = await receive(link)
            assert await settle(link, [received]) == [None]
        delivery = received.delivery
        assert (delivery.id, delivery.body, dict(delivery.headers)) == (str(row_id), b"bad %d" % number, {"n": b"\0"})


@backends("lease")
async def test_a_replay_does_not_duplicate_a_chosen_id(variant, request):
    jobs = Table.standard("jobs", id_type="text")
    backend = Backend.of(variant, 1, request)
    queue = backend.queue(jobs)
    await queue.broker.create(jobs)
    for name in ("jobs", "dead_jobs"):
        backend.run(f"INSERT INTO {name} (id, body) VALUES ('a', ?)", name.encode())
    policy = attrs.evolve(POLICY, dead_letter="dead_jobs")
    report = await DeadLetters(Subscription(queue, reject_bad, policy=policy)).replay()
    assert "already has a row with the id a; replay this dead letter when" in report.errors[0]
    assert backend.run("SELECT body FROM jobs UNION ALL SELECT body FROM dead_jobs") == [(b"jobs",), (b"dead_jobs",)]


@backends("lease")
async def test_new_ids_keep_the_order_of_a_key(backend):
    backend.run("INSERT INTO dead (id, payload) VALUES (1, ?), (50, ?)", b"old", b"old")
    backend.run(
        "INSERT INTO jobs (payload, lane) VALUES (?, 'k'), (?, 'k'), (?, NULL), (?, 'k')", b"a", b"b", b"c", b"d"
    )
    async with linked(backend.queue(), POLICY, limit=4) as link:
        received = await receive(link, 4)
        for batch in (received[:3], received[3:]):
            assert not any(await settle(link, batch, MoveToTable("dead")))
    moved = [(row["id"], row["payload"]) for row in backend.rows("dead") if row["payload"] != b"old"]
    assert moved == [(3, b"c"), (51, b"a"), (52, b"b"), (53, b"d")]


@backends()
@pytest.mark.parametrize("size", [1, 3])
async def test_a_row_that_the_dead_letter_table_refuses_stops_no_other(backend, size, monkeypatch, caplog):
    shorten_retry_delays(monkeypatch)
    monkeypatch.setattr(TIMING, "unsettled_first", 0.02)
    backend.size, calls = size, []
    backend.run("CREATE UNIQUE INDEX once ON dead (lane)")
    backend.run("INSERT INTO dead (id, lane) VALUES (99, 'taken')")
    rows = [(b"bad", "taken")] * 4 + [(b"bad", "free"), (b"good", None), (b"good", None)]
    for row in rows:
        backend.run("INSERT INTO jobs (payload, lane) VALUES (?, ?)", *row)

    async def handle(delivery):
        calls.append((delivery.id, delivery.attempt))
        return await reject_bad(delivery)

    async with serving(backend, handle, POLICY) as (runtime, ledger):
        assert "dead-letter table 'dead': it is unique by (lane)" in caplog.text
        await until(lambda: (ledger().acked, ledger().dead_lettered) == (2, 1))
        await until(lambda: runtime.health().degraded)
        await backend.alter("UPDATE jobs SET lane = NULL")
        await until(lambda: ledger().dead_lettered == 5 and not runtime.health().degraded)
    assert (backend.rows(), len(backend.rows("dead"))) == ([], 6)
    assert {attempt for _, attempt in calls} == {1}
    assert not [record for record in caplog.records if record.name == "psycopg"]
    assert not backend.leased or len(calls) == len(rows)


@backends("lease")
async def test_a_pause_or_a_drain_releases_a_refused_dead_letter_without_counting_it(backend):
    backend.run("CREATE UNIQUE INDEX once ON dead (lane)")
    backend.run("INSERT INTO dead (id, lane) VALUES (99, 'taken')")
    backend.run("INSERT INTO jobs (payload, lane) VALUES (?, 'taken')", b"bad")
    subscription = Subscription(backend.queue(), reject_bad, policy=POLICY, concurrency=4)
    async with open_runtime(subscription, grace=3600, close_timeout=30) as runtime:
        await until(lambda: runtime.health().degraded, within=30)
        runtime.pause()
        await until(lambda: backend.row()["locked_until"] is None, within=30)
        runtime.resume()
        await until(lambda: runtime.ledger("jobs").received == 2 and runtime.health().degraded, within=30)
    assert (runtime.ledger("jobs").unsettled, backend.row()["attempt"], backend.row()["locked_until"]) == (2, 1, None)


@backends("row lock", "advisory")
async def test_a_refused_dead_letter_is_reported_again_after_a_pause(backend):
    """A paused subscription tries no move, so it cannot tell whether the table still refuses the row."""
    backend.run("CREATE UNIQUE INDEX once ON dead (lane)")
    backend.run("INSERT INTO dead (id, lane) VALUES (99, 'taken')")
    backend.run("INSERT INTO jobs (payload, lane) VALUES (?, 'taken')", b"bad")
    async with serving(backend, reject_bad, POLICY) as (runtime, _):
        await until(lambda: runtime.health().degraded)
        runtime.pause()
        await until(lambda: not runtime.health().degraded)
        runtime.resume()
        await until(lambda: runtime.health().degraded)
    assert backend.payloads() == [b"bad"]


@backends("postgres", "mariadb", "mysql")
async def test_the_round_trips_of_a_move_do_not_depend_on_its_size(backend, monkeypatch):
    monkeypatch.setattr(TIMING, "schema_cache", 3600.0)
    monkeypatch.setattr(LookAhead, "consider", lambda _: None)  # like the listener, it works in the background
    counts, now, broker = [], datetime.now(UTC), SqlBroker(backend.tables.url, poll_interval=0.05, listen_notify=False)
    async with linked(broker.queue(backend.table(), claim=backend.claim), POLICY, limit=40, size=40) as link:
        for size in (2, 30):
            # One statement, because a lock link that has claimed some of the rows waits until they are settled.
            backend.run("INSERT INTO jobs (payload) VALUES " + ", ".join(["(?)"] * size), *[b"x"] * size)
            received = await receive(link, size)
            records = {each: FailureRecord("E", each.delivery.id, 1, "jobs", now) for each in received}
            settlements = [settlement_for(each, RecordFailure(records[each], MoveToTable("dead"))) for each in received]
            with monkeypatch.context() as patch:
                methods = [(PostgresSession, "_send"), (PostgresSession, "batch")]
                calls = [record_calls(patch, *each) for each in (*methods, (pymysql.Connection, "query"))]
                assert not any(await link.settle(settlements))
                counts.append(sum(map(len, calls)))
    assert counts[1] < counts[0] + 5  # a poll may run meanwhile
    assert all(f'"{row["id"]}"' in str(row["headers"]).replace("'", '"') for row in backend.rows("dead"))
    assert (backend.rows(), len(backend.rows("dead"))) == ([], 32)


@backends("postgres lease")
@pytest.mark.parametrize("rule", [False, True])
async def test_a_move_on_postgresql_is_one_statement_unless_there_are_rules(backend, rule):
    backend.run("CREATE TABLE seen (query text)")
    body = "BEGIN INSERT INTO seen VALUES (current_query()); RETURN NULL; END"
    backend.run(f"CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    for name in ("jobs", "dead"):
        events = "INSERT" if name == "dead" else "DELETE OR UPDATE OF headers"
        backend.run(f"CREATE TRIGGER note AFTER {events} ON {name} EXECUTE FUNCTION note()")
    if rule:
        backend.run("CREATE RULE also AS ON INSERT TO dead DO ALSO NOTIFY died")
    backend.add(b"bad", b"bad")
    async with serving(backend, reject_bad, attrs.evolve(POLICY, record_failure=True)) as (_, ledger):
        await until(lambda: ledger().dead_lettered == 2)
    assert len(Counter(backend.run("SELECT query FROM seen"))) == (3 if rule else 1)
    assert [row["headers"] is not None for row in backend.rows("dead")] == [True, True]


class SkippingClock(trio.abc.Clock):
    """Real time, plus `skipped`."""

    skipped = 0.0

    def start_clock(self):
        pass

    def current_time(self):
        return time.monotonic() + self.skipped

    def deadline_to_sleep_time(self, deadline):
        return deadline - self.current_time()


@backends("lease")
def test_a_settlement_that_outlasts_its_leases_renews_them(backend, monkeypatch):
    """Each transaction takes 6 s of a 30 s lease, and moves fewer rows than the one before."""
    clock, on_settled, margins = SkippingClock(), LeaseSettler._on_settled, []
    monkeypatch.setattr(TIMING, "settlement_slice", 0.0)
    monkeypatch.setattr("links.sql.leases.settlement_sizes.SettlementSizes.rows_per_move", 4)

    def slowly(link, job):
        clock.skipped += 6
        margins.extend(each.expires - trio.current_time() for each in job.operation.actions)
        on_settled(link, job)

    async def main():
        async with linked(backend.queue(), POLICY, limit=20) as link:
            received = await receive(link, 20)
            monkeypatch.setattr(LeaseSettler, "_on_settled", slowly)
            started = trio.current_time()
            assert await settle(link, received, MoveToTable("dead")) == [None] * 20
            assert trio.current_time() - started > 60

    backend.add(*[b"x"] * 20)
    trio.run(main, clock=clock)
    assert min(margins) > 0
    assert (backend.rows(), len(backend.rows("dead"))) == ([], 20)
