"""The recipe of docs/user-schedules.md, on PostgreSQL."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import psycopg
import pytest

from links.sql import Table
from tests.docs.recipe_workers import (
    crashing,
    edited,
    in_either_transaction,
    statement_runner,
    two_workers,
    wait_for_the_crash,
)
from tests.support.manual_pages import Page
from tests.support.waiting import block_until, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

PAGE = Page("user-schedules")
(RECIPE,) = PAGE.blocks("python")
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


def half_a_day_from_now():
    """Return a daily expression that does not match while a test runs."""
    return f"0 {(datetime.now(UTC).hour + 12) % 24} * * *"


@pytest.fixture
def sql(database):
    with psycopg.connect(database, autocommit=True) as connection:
        yield statement_runner(connection)


@pytest.fixture
def service(database, sql, monkeypatch):
    """The recipe's names, once its tables exist."""
    monkeypatch.setenv("DATABASE_URL", database)
    service = SimpleNamespace(**PAGE.load())
    sql(PAGE.blocks("sql")[0])
    sql(Table.standard("tick", unique_key=True).ddl("postgresql"))
    sql(Table.standard("send_digest").ddl("postgresql"))
    return service


def published(service, sql):
    digests = [service.SEND_DIGEST.decode(body) for (body,) in sql("SELECT body FROM send_digest")]
    return sorted((digest.id, digest.due) for digest in digests)


@in_either_transaction(RECIPE)
def test_a_backlog_is_published_once_by_two_workers_despite_a_crash(code, service, sql, tmp_path):
    cron = half_a_day_from_now()
    sql("INSERT INTO digests SELECT id, %s, 'UTC', %s FROM generate_series(1, 350) id", cron, LONG_AGO)
    program = crashing(edited(code, "minutes=1", "seconds=0.5"))
    with two_workers(tmp_path, program) as workers:
        survivor = wait_for_the_crash(workers)
        sql("UPDATE tick SET locked_until = NULL")  # instead of waiting for the lease
        block_until(lambda: not sql("SELECT id FROM digests WHERE next_at <= now()"), survivor)

    assert published(service, sql) == [(digest_id, LONG_AGO) for digest_id in range(1, 351)]
    assert sql("SELECT DISTINCT next_at FROM digests") == [(service.next_time(cron, "UTC", datetime.now(UTC)),)]


async def test_one_tick_publishes_all_that_is_due_and_nothing_else(service, sql, database, caplog):
    cron = half_a_day_from_now()
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    sql("INSERT INTO digests SELECT id, %s, 'UTC', %s FROM generate_series(1, 101) id", cron, LONG_AGO)
    others = {
        "invalid": (102, "every day", "UTC", LONG_AGO),
        "in no zone": (103, cron, "Mars/Olympus", LONG_AGO),
        "paused": (104, cron, "UTC", None),
        "not due": (105, cron, "UTC", tomorrow),
        "locked": (106, cron, "UTC", LONG_AGO),
    }
    for row in others.values():
        sql("INSERT INTO digests VALUES (%s, %s, %s, %s)", *row)

    with psycopg.connect(database) as another_worker:
        another_worker.execute("SELECT FROM digests WHERE id = 106 FOR UPDATE")
        async with service.app.testing(broker=service.app.broker):  # without the schedule's own ticks
            await service.app.publish(service.TICK, tomorrow)  # as `jobs run-now` delivers a tick early
            await until(lambda: not sql("SELECT id FROM tick"))
            assert published(service, sql) == [(digest_id, LONG_AGO) for digest_id in range(1, 104)]

    assert sql("SELECT id FROM digests WHERE next_at IS NULL ORDER BY id") == [(102,), (103,), (104,)]
    assert "digest 102 is switched off" in caplog.text


def test_the_next_time_is_in_the_users_zone(service):
    assert service.next_time("0 9 * * MON", "Europe/Berlin", LONG_AGO) == datetime(2020, 1, 6, 8, tzinfo=UTC)


def test_a_time_that_a_user_mistypes_raises_value_error(service):
    for cron, zone in [("", "UTC"), ("0 0 30 2 *", "UTC"), ("@daily", ""), ("@daily", "Europe"), ("@daily", "Berlin")]:
        with pytest.raises(ValueError, match=r"cron|zone"):
            service.next_time(cron, zone, LONG_AGO)
