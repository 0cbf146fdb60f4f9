"""Bad input, in each form on each database, single deliveries and batches: a clear error, rows intact."""

from __future__ import annotations

import datetime as dt
from typing import Any, cast

import psycopg
import pytest
import trio

import links.sql
from links.errors import PublishNotAccepted
from settlement import Ack, Delivery, Outcome, OutgoingMessage, Policy, Retry, RetryAfter
from tests.faults.schedule import sized
from tests.support.sql_variants import FORMS, ON_MYSQL, ON_POSTGRES, Backend, serving, shorten_retry_delays
from tests.support.sqlite_fixtures import broker_of, until

pytestmark = pytest.mark.slow

CAPPED = Policy(max_attempts=2, dead_letter="dead")
NOT_ON_MYSQL = [form for form in FORMS if form not in ON_MYSQL]

sizes = pytest.mark.parametrize("size", [1, 3], ids=["single", "batch"])
forms = pytest.mark.parametrize("form", FORMS)


@pytest.fixture(autouse=True)
def _short_retry_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_retry_delays(monkeypatch)


def place_of(form: str, size: int, request: pytest.FixtureRequest, **shape: Any) -> Backend:
    return Backend.of(form, size, request, **shape).create()


class Asked:
    """A handler that answers by the message, and remembers what it saw."""

    def __init__(self, **answers: Any) -> None:
        self.calls: list[tuple[bytes, int]] = []
        self._answers = answers

    async def __call__(self, delivery: Delivery[bytes]) -> Outcome:
        self.calls.append((delivery.body, delivery.attempt))
        answer: Any = self._answers.get(delivery.body.decode(), Ack())
        return cast("Outcome", answer(delivery) if callable(answer) else answer)


@forms
@sizes
@pytest.mark.parametrize("action", ["raise", "ignore"])
async def test_a_row_whose_claim_a_trigger_refuses(
    form: str, size: int, action: str, request: pytest.FixtureRequest
) -> None:
    """S-2.10: the others are handled, it is named and *degraded*, the row is as it was; then it is handled too."""
    backend = place_of(form, size, request)
    backend.add(b"bad", b"good", b"fine")
    backend.refuse(action, "BEFORE UPDATE")
    before = backend.rows()[0]
    handler = Asked()
    async with serving(backend, handler) as (runtime, books):
        if form.endswith("row lock"):  # its claim writes nothing
            await until(lambda: books().acked == 3, 20)
            return
        await until(lambda: books().acked == 2, 20)
        await until(lambda: "row 1 skipped" in str(runtime.statistics()), 20)
        assert backend.rows() == [before]
        await backend.alter("DELETE FROM refusing")
        await until(lambda: books().acked == 3, 30)
    assert handler.calls.count((b"bad", 1)) == 1
    assert backend.rows() == []


@sizes
@pytest.mark.parametrize(
    ("form", "action"),
    [
        pytest.param(*form.values, action, marks=form.marks)
        for action, where in (("raise", FORMS), ("ignore", NOT_ON_MYSQL))  # a MySQL trigger cannot ignore a DELETE
        for form in where
    ],
)
async def test_a_settlement_that_a_trigger_refuses(
    form: str, size: int, action: str, request: pytest.FixtureRequest
) -> None:
    """DESIGN 3.8: it is not booked, the others are; the row is there, and goes when the trigger is gone."""
    backend = place_of(form, size, request)
    backend.refuse(action, "BEFORE DELETE")
    backend.add(b"bad", b"good", b"fine")
    handler = Asked()
    async with serving(backend, handler, concurrency=2) as (_, books):
        await until(lambda: books().acked == 2 and backend.payloads() == [b"bad"], 20)
        assert books().acked == 2
        await backend.alter("DELETE FROM refusing")
        await until(lambda: books().acked == 3, 30)
    assert backend.rows() == []
    assert books().balanced
    assert handler.calls.count((b"good", 1)) == handler.calls.count((b"fine", 1)) == 1


@forms
@sizes
async def test_null_in_attempt_and_retry_after(form: str, size: int, request: pytest.FixtureRequest) -> None:
    """DESIGN 6: such a row is due, its first attempt is 1; it is counted from there, and capped."""
    backend = place_of(form, size, request)
    if backend.postgres:
        for column in ("attempt", "retry_after"):
            backend.run(f"ALTER TABLE jobs ALTER {column} DROP NOT NULL")
            backend.run(f"ALTER TABLE dead ALTER {column} DROP NOT NULL")
    elif backend.mysql:
        for name in ("jobs", "dead"):
            backend.run(f"ALTER TABLE {name} MODIFY attempt INT NULL DEFAULT 1, MODIFY retry_after DATETIME(6) NULL")
    else:
        for name in ("jobs", "dead"):
            backend.run(f"DROP TABLE {name}")
            backend.run(
                f"CREATE TABLE {name} (id INTEGER PRIMARY KEY AUTOINCREMENT, payload BLOB, headers TEXT, lane TEXT, "
                f"retry_after REAL, {'locked_until REAL, ' if backend.leased else ''}attempt INTEGER DEFAULT 1)"
            )
    for payload in (b"retried", b"delayed", b"acked"):
        backend.run("INSERT INTO jobs (payload, attempt, retry_after) VALUES (?, NULL, NULL)", payload)
    handler = Asked(retried=Retry(), delayed=RetryAfter(0.05))
    async with serving(backend, handler, CAPPED) as (_, books):
        await until(lambda: books().acked == 1 and books().dead_lettered == 2, 20)
    assert sorted(handler.calls) == [
        (b"acked", 1), (b"delayed", 1), (b"delayed", 2), (b"retried", 1), (b"retried", 2),
    ]  # fmt: skip
    assert backend.rows() == []
    assert {(row["payload"], row["attempt"]) for row in backend.rows("dead")} == {
        (b"retried", 2 if "row lock" in form else 3),
        (b"delayed", 2 if "row lock" in form else 3),
    }


@forms
@sizes
async def test_a_table_that_is_dropped_and_made_again(form: str, size: int, request: pytest.FixtureRequest) -> None:
    """The refusal names it; made again, its rows are handled."""
    backend = place_of(form, size, request)
    handler = Asked()
    async with serving(backend, handler) as (runtime, books):
        backend.add(b"before")
        await until(lambda: books().acked == 1, 20)
        await backend.alter("DROP TABLE jobs")
        await backend.alter("DROP TABLE dead")
        await until(lambda: "'jobs': there is no such table" in str(runtime.statistics()), 20)
        backend.create()
        backend.add(b"after")
        await until(lambda: books().acked == 2, 40)
    assert [body for body, _ in handler.calls] == [b"before", b"after"]
    assert backend.rows() == []


@forms
@sizes
async def test_a_table_that_is_renamed_while_a_row_is_in_hand(
    form: str, size: int, request: pytest.FixtureRequest
) -> None:
    """Nothing is booked that was not done; with its name back all rows are handled. A row lock bars the renaming."""
    backend = place_of(form, size, request)
    backend.add(b"held")
    gate, seen = trio.Event(), list[bytes]()

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)
        await gate.wait()

    async with serving(backend, handler) as (runtime, books), trio.open_nursery() as nursery:
        await until(lambda: seen, 10)
        nursery.start_soon(backend.alter, "ALTER TABLE jobs RENAME TO other")
        if form == "postgres row lock":
            waits = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
            await until(lambda: backend.run(waits), 20)
        elif form.endswith("row lock"):
            waits = "SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND STATE LIKE '%metadata lock'"
            await until(lambda: backend.run(waits), 20)
        else:
            await until(lambda: there(backend, "other"), 10)
        gate.set()
        await until(lambda: there(backend, "other"), 20)
        await until(lambda: "no such table" in str(runtime.statistics()), 20)
        acked = books().acked
        assert backend.run("SELECT count(*) FROM other") == [(1 - acked,)]
        await backend.alter("ALTER TABLE other RENAME TO jobs")
        backend.add(b"later")
        await until(lambda: b"later" in seen, 40)
        if backend.leased and books().unsettled:  # the first lease could not be released: do not wait for it to expire
            await backend.alter("UPDATE jobs SET locked_until = NULL WHERE id = 1 AND attempt = 2")
        await until(lambda: books().acked == 2, 40)
    assert backend.rows() == []
    assert books().balanced


def there(backend: Backend, table: str) -> bool:
    if backend.postgres:
        return backend.run("SELECT to_regclass(?) IS NOT NULL", table) == [(True,)]
    if backend.mysql:
        return backend.run(f"SHOW TABLES LIKE '{table}'") == [(table,)]  # it waits for no table, and we block the loop
    return backend.run("SELECT count(*) FROM sqlite_master WHERE name = ?", table) == [(1,)]


@forms
async def test_a_table_that_is_dropped_under_a_publisher(form: str, request: pytest.FixtureRequest) -> None:
    """It is not accepted, and named; made again it is."""
    backend = place_of(form, 1, request)
    broker, table = backend.broker(), backend.table()
    async with broker.connect():
        publisher = broker.publisher(table)
        await publisher.publish(b"a")
        await publisher.publish_many([b"b", b"c"])
        await backend.alter("DROP TABLE jobs")
        await backend.alter("DROP TABLE dead")
        for publish in (publisher.publish(b"d"), publisher.publish_many([b"e", b"f"]), publisher.publish_once(9, b"g")):
            with pytest.raises(PublishNotAccepted, match="'jobs'"):
                await publish
        backend.create()
        await publisher.publish(b"h")
        await publisher.publish_many([b"i", b"j"])
        await backend.alter("ALTER TABLE jobs RENAME TO other")
        with pytest.raises(PublishNotAccepted, match="'jobs'"):
            await publisher.publish(b"k")
        await backend.alter("ALTER TABLE other RENAME TO jobs")
        await publisher.publish(b"l")
    assert backend.payloads() == [b"h", b"i", b"j", b"l"]


@forms
@sizes
async def test_a_dead_letter_whose_id_is_taken(
    form: str, size: int, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    """DESIGN 6: the database gives another one, and the log says both; nothing is lost."""
    backend = place_of(form, size, request)
    backend.add(b"bad", b"good")
    backend.run("INSERT INTO dead (id, payload) VALUES (1, ?)", b"older")
    handler = Asked(bad=Retry())
    async with serving(backend, handler, Policy(max_attempts=1, dead_letter="dead")) as (_, books):
        await until(lambda: books().acked == 1 and books().dead_lettered == 1, 20)
    assert sorted(backend.payloads("dead")) == [b"bad", b"older"]
    assert backend.rows() == []
    assert "row 1 was given the new id 2 in the dead-letter table 'dead'" in caplog.text


@pytest.mark.parametrize("form", [each for each in FORMS if each.id != "sqlite advisory"])
async def test_a_dead_letter_whose_id_is_taken_behind_a_handlers_writes(
    form: str, request: pytest.FixtureRequest
) -> None:
    """S-8.2: what it wrote is undone, and the row moves under another id."""
    backend = place_of(form, 1, request)
    backend.add(b"bad")
    backend.run("INSERT INTO dead (id, payload) VALUES (1, ?)", b"older")
    backend.run("CREATE TABLE notes (what int)")

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        async with links.sql.transaction(delivery) as connection:
            await connection.execute("INSERT INTO notes VALUES (1)")
        return Retry()

    async with serving(backend, handler, Policy(max_attempts=1, dead_letter="dead")) as (_, books):
        await until(lambda: books().dead_lettered == 1, 20)
    assert backend.run("SELECT count(*) FROM notes") == [(0,)]
    assert sorted(backend.payloads("dead")) == [b"bad", b"older"]
    assert backend.rows() == []


@forms
@sizes
async def test_priorities_that_are_null(form: str, size: int, request: pytest.FixtureRequest, caplog: Any) -> None:
    """DESIGN 6: a nullable column does not order, and that is told; no row is left behind."""
    backend = place_of(form, size, request)
    backend.run("ALTER TABLE jobs ADD COLUMN level int")
    for payload, level in ((b"a", 2), (b"b", None), (b"c", 1), (b"d", None)):
        backend.run("INSERT INTO jobs (payload, level) VALUES (?, ?)", payload, level)
    handler = Asked(b=lambda each: Retry() if each.attempt == 1 else Ack())
    queue = backend.queue(backend.table(priority="level"))
    async with serving(backend, handler, queue=queue) as (_, books):
        await until(lambda: books().acked == 4, 20)
    assert sorted(handler.calls) == [(b"a", 1), (b"b", 1), (b"b", 2), (b"c", 1), (b"d", 1)]
    assert backend.rows() == []
    assert "'level'" in caplog.text


@pytest.mark.parametrize("form", [FORMS[2], *FORMS[3:]])  # the first two: tests/sql/postgres/test_limits.py
async def test_a_large_payload(form: str, request: pytest.FixtureRequest) -> None:
    """Whole, through the runtime: published, handled twice and moved, beside small ones.

    The long run takes 50 MB, or on MySQL and MariaDB as much as max_allowed_packet holds at two digits per byte.
    """
    backend = place_of(form, 1, request)
    body = bytes(range(256)) * (sized(fast=2, full=2, long=7 if backend.mysql else 50) * 4096)
    whole: list[bool] = []

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        if len(delivery.body) < 10:
            return Ack()
        whole.append(delivery.body == body)
        return Retry()

    queue = backend.queue()
    async with serving(backend, handler, CAPPED, queue) as (_, books):
        publisher = broker_of(queue).publisher(backend.table())
        with trio.fail_after(60):
            await publisher.publish_many([b"small", body, b"small too"])
        await until(lambda: books().dead_lettered == 1 and books().acked == 2, 60)
    assert (whole, backend.rows()) == ([True, True], [])
    assert backend.payloads("dead") == [body]


@pytest.mark.parametrize("form", ON_POSTGRES)
@sizes
async def test_ids_that_are_generated_always(form: str, size: int, request: pytest.FixtureRequest) -> None:
    """Published without one, retried, and moved with it."""
    backend = place_of(form, size, request)
    for name in ("jobs", "dead"):
        backend.run(f"ALTER TABLE {name} ALTER id SET GENERATED ALWAYS")
    handler = Asked(bad=Retry(), slow=lambda each: RetryAfter(0.05) if each.attempt == 1 else Ack())
    queue = backend.queue()
    async with serving(backend, handler, CAPPED, queue) as (_, books):
        publisher = broker_of(queue).publisher(backend.table())
        await publisher.publish(b"bad")
        await publisher.publish_many([b"slow", b"good"])
        assert await publisher.publish_once(1000, b"own")
        await until(lambda: books().acked == 3 and books().dead_lettered == 1, 20)
    assert [(row["id"], row["payload"]) for row in backend.rows("dead")] == [(1, b"bad")]
    assert backend.rows() == []


@pytest.mark.parametrize("form", NOT_ON_MYSQL)  # MySQL has no deferred constraints
@sizes
async def test_a_deferred_constraint_that_fails_at_commit(form: str, size: int, request: pytest.FixtureRequest) -> None:
    """S-6.2: it is not booked; the constraint mended, every row is settled."""
    backend = place_of(form, size, request)
    backend.add(b"bad", b"good")
    backend.run("CREATE TABLE notes (job bigint REFERENCES jobs (id) DEFERRABLE INITIALLY DEFERRED)")
    backend.run("INSERT INTO notes VALUES (1)")
    handler = Asked()
    async with serving(backend, handler, concurrency=2) as (_, books):
        if not backend.postgres:  # it does not enforce foreign keys unless it is told
            await until(lambda: books().acked == 2, 20)
            return
        await until(lambda: books().acked == 1 and backend.payloads() == [b"bad"], 20)
        await backend.alter("DELETE FROM notes")
        await until(lambda: books().acked == 2, 30)
    assert backend.rows() == []
    assert books().balanced


@forms
async def test_a_due_time_without_its_column(form: str, request: pytest.FixtureRequest) -> None:
    """Not accepted, named, with nothing written: one, of many, and once."""
    backend = place_of(form, 1, request)
    broker = backend.broker()
    due = dt.datetime(2031, 1, 1, tzinfo=dt.UTC)
    async with broker.connect():
        publisher = broker.publisher(backend.table(retry_after=None))
        for publish in (
            publisher.publish(b"a", due=due),
            publisher.publish(b"a", delay=1.0),
            publisher.publish_once(1, b"a", due=due),
            publisher.publish_many([b"a", OutgoingMessage(b"b", deliver_after=1.0)]),
        ):
            with pytest.raises(PublishNotAccepted, match="a delay"):
                await publish
    assert backend.rows() == []


def limited(backend: Backend, setting: str) -> None:
    """For every session that begins from now on."""
    backend.run(f'ALTER DATABASE "{backend.broker_url.rpartition("/")[2]}" SET {setting}')


@pytest.mark.parametrize("form", ON_POSTGRES)
@sizes
async def test_a_statement_timeout_that_ends_a_claim(
    form: str, size: int, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    """S-2.10: told with the server's words and the subscription's name; when there is time again all are handled."""
    backend = place_of(form, size, request)
    limited(backend, "statement_timeout = '700ms'")
    handler = Asked()
    async with serving(backend, handler) as (_, books):
        with psycopg.connect(backend.broker_url) as other:
            other.execute(b"LOCK TABLE jobs IN ACCESS EXCLUSIVE MODE")
            other.execute(b"INSERT INTO jobs (payload) VALUES ('a'), ('b')")
            await until(lambda: "due to statement timeout" in caplog.text, 20)
            assert "billing" in caplog.text
            other.commit()
        await until(lambda: books().acked == 2, 40)
    assert sorted(handler.calls) == [(b"a", 1), (b"b", 1)]
    assert backend.rows() == []


@pytest.mark.parametrize("form", ON_POSTGRES)
@sizes
async def test_a_statement_timeout_that_ends_a_settlement(
    form: str, size: int, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    """DESIGN 3.8: what a lock is in the way of is not booked; its neighbour is, and when the lock is gone it is too."""
    backend = place_of(form, size, request)
    backend.run("CREATE TABLE notes (job bigint REFERENCES jobs)")
    backend.add(b"bad", b"good")
    limited(backend, "statement_timeout = '700ms'")
    handler = Asked()
    with psycopg.connect(backend.broker_url) as other:
        other.execute(b"INSERT INTO notes VALUES (1)")
        async with serving(backend, handler, concurrency=2) as (_, books):
            await until(lambda: books().acked == 1 and backend.payloads() == [b"bad"], 20)
            await until(
                lambda: "statement timeout" in caplog.text or "another transaction has locked" in caplog.text, 20
            )
            other.rollback()
            await until(lambda: books().acked == 2, 30)
    assert handler.calls.count((b"good", 1)) == handler.calls.count((b"bad", 1)) == 1
    assert backend.rows() == []
    assert books().balanced


@forms
@sizes
async def test_what_is_not_applied_is_not_claimed_beside_it(
    form: str, size: int, request: pytest.FixtureRequest
) -> None:
    """DESIGN 3.8: while its verb is said again the row stays in hand, however many others are claimed meanwhile."""
    backend = place_of(form, size, request)
    backend.refuse("raise", "BEFORE DELETE")
    good = [b"good %d" % number for number in range(sized(fast=50, full=50, long=200))]
    backend.add(*[b"bad"] * 5, *good)
    handler = Asked()
    async with serving(backend, handler, concurrency=8) as (_, books):
        await until(lambda: books().acked == len(good), 30)
        await backend.alter("DELETE FROM refusing")
        await until(lambda: books().acked == len(good) + 5, 30)
    assert backend.rows() == []
    assert {handler.calls.count((body, 1)) for body in good} == {1}
    if "advisory" not in form:  # there the lock is released
        assert handler.calls.count((b"bad", 1)) == len(handler.calls) - len(good) == 5
        assert books().superseded == 0


@pytest.mark.parametrize("form", ON_POSTGRES)
async def test_a_handlers_transaction_that_is_idle_too_long(form: str, request: pytest.FixtureRequest) -> None:
    """idle_in_transaction_session_timeout: nothing of it stands, its `Ack` is not booked, and the row comes again."""
    backend = place_of(form, 1, request)
    backend.add(b"a")
    backend.run("CREATE TABLE notes (attempt int)")
    calls: list[int] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        calls.append(delivery.attempt)
        async with links.sql.transaction(delivery) as connection:
            await connection.execute("INSERT INTO notes VALUES (%s)", [len(calls)])
            if len(calls) == 1:
                (pid,) = await (await connection.execute("SELECT pg_backend_pid()")).fetchone()
                await connection.execute("SET LOCAL idle_in_transaction_session_timeout = '100ms'")
                await until(lambda: not backend.run("SELECT 1 FROM pg_stat_activity WHERE pid = ?", pid), 20)

    async with serving(backend, handler) as (_, books):
        if backend.leased:  # end the first lease instead of waiting for it to expire
            await until(lambda: books().superseded + books().unsettled + books().unknown, 20)
            await backend.alter("UPDATE jobs SET locked_until = now() WHERE attempt = 2")
        await until(lambda: books().acked == 1 and books().in_flight == 0, 40)
        # the third where the connection ends just as the `Ack` is said
        assert books().superseded + books().unsettled + books().unknown == 1
    assert backend.run("SELECT attempt FROM notes") == [(2,)]
    assert backend.rows() == []
    assert len(calls) == 2
