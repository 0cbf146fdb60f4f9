"""MySQL and MariaDB beside others who alter, lock and guard the table while it runs: nothing lost, nothing silent."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from links.sql.passed_over import PassedOver
from settlement import Ack, Delivery, Outcome, Policy, Retry, RetryAfter
from tests.support.mysql_fixtures import connect
from tests.support.mysql_tables import MysqlTables
from tests.support.sql_variants import ON_MYSQL, Backend, serving
from tests.support.sqlite_fixtures import until

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

forms = pytest.mark.parametrize("form", ON_MYSQL)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("links.sql.mysql.looked.AGAIN", 0.2)
    monkeypatch.setattr("links.sql.pinned_link._FIRST", 0.2)
    monkeypatch.setattr("actors.settlement_retrier.FIRST", 0.2)
    for module in ("lease_link", "pinned_link"):
        monkeypatch.setattr(f"links.sql.{module}.PassedOver", partial(PassedOver, first=0.2))


def made(form: str, request: pytest.FixtureRequest) -> Backend:
    return Backend.of(form, 1, request).create()


class Handler:
    """Answers each by its body, else `Ack`; remembers the calls."""

    def __init__(self, **answers: Outcome) -> None:
        self.calls: list[tuple[bytes, int]] = []
        self._answers = answers

    async def __call__(self, delivery: Delivery[Any]) -> Outcome:
        self.calls.append((delivery.body, delivery.attempt))
        return self._answers.get(delivery.body.decode(), Ack())


def changing(backend: Backend, what: str) -> None:
    """A trigger that changes each row that is updated."""
    backend.run(f"CREATE TRIGGER changing BEFORE UPDATE ON jobs FOR EACH ROW SET {what}")  # noqa: S608 -- our own


# --- triggers


@forms
async def test_a_trigger_that_puts_the_delay_back(form: str, request: pytest.FixtureRequest) -> None:
    """S-5: what is booked is what was said; each delivery counts, so the cap ends it, and the others are handled."""
    backend = made(form, request)
    changing(backend, "NEW.retry_after = OLD.retry_after")
    backend.add(b"late", b"good")
    handler = Handler(late=RetryAfter(3600.0))
    async with serving(backend, handler, Policy(max_attempts=4, dead_letter="dead")) as (_, books):
        await until(lambda: books().dead_lettered == books().acked == 1, 30)
    assert handler.calls.count((b"good", 1)) == 1
    assert [attempt for body, attempt in handler.calls if body == b"late"] == [1, 2, 3, 4]
    assert (books().delayed, books().received) == (3, 5)
    assert books().balanced


@pytest.mark.parametrize("form", [each for each in ON_MYSQL if "advisory" in str(each.id)])
async def test_a_trigger_that_undoes_the_attempt(form: str, request: pytest.FixtureRequest) -> None:
    """S-2.10: else a row would be handled without an end; it is as it was, named, and handled without the trigger."""
    backend = made(form, request)
    changing(backend, "NEW.attempt = OLD.attempt")
    backend.add(b"bad")
    before = backend.rows()
    handler = Handler(bad=Retry())
    async with serving(backend, handler, Policy(max_attempts=3, dead_letter="dead")) as (runtime, books):
        await until(
            lambda: "row 1 skipped: the attempt column could not be incremented" in str(runtime.statistics()), 20
        )
        assert (handler.calls, backend.rows()) == ([], before)
        await backend.alter("DROP TRIGGER changing")
        await until(lambda: books().dead_lettered == 1, 40)
    assert handler.calls == [(b"bad", 1), (b"bad", 2), (b"bad", 3)]


# --- locks


@contextmanager
def locked(backend: Backend) -> Generator[None, None, None]:
    """LOCK TABLES, by somebody else; it waits for what is in hand."""
    assert isinstance(backend.tables, MysqlTables)
    with connect(backend.tables.url) as other, other.cursor() as cursor:
        cursor.execute("LOCK TABLES jobs WRITE")
        yield
        cursor.execute("UNLOCK TABLES")


@forms
@pytest.mark.parametrize("seconds", [0, pytest.param(13, marks=pytest.mark.long)])  # 10: lock_wait_timeout of ours
async def test_somebody_locks_the_table_for_a_while(seconds: int, form: str, request: pytest.FixtureRequest) -> None:
    """LOCK TABLES: nothing is lost, nothing handled twice, and the event loop goes on."""
    backend = made(form, request)
    bodies = [b"%d" % number for number in range(20)]
    backend.add(*bodies)
    handler, resume = Handler(), trio.Event()
    waiting = "SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND STATE LIKE 'Waiting for table%'"

    async def pausing(delivery: Delivery[Any]) -> Outcome:
        if len(handler.calls) == 2:
            await resume.wait()
        return await handler(delivery)

    async def resume_if_in_the_way() -> None:
        await until(lambda: resume.is_set() or backend.run(waiting))  # LOCK TABLES waits for a row lock
        resume.set()

    async with serving(backend, pausing) as (_, books):
        await until(lambda: books().acked == 2)
        with ExitStack() as stack:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(resume_if_in_the_way)
                await trio.to_thread.run_sync(stack.enter_context, locked(backend))
                resume.set()
            await until(lambda: backend.run(waiting))  # the event loop runs while the library waits
            await trio.sleep(seconds)
        await until(lambda: books().acked + books().unknown >= 20 and not backend.rows(), 30)
    assert books().balanced
    assert books().unknown <= (seconds > 10)  # what is under way for ten seconds is booked as unknown, and is done
    assert {*handler.calls} >= {(body, 1) for body in bodies}
    assert len(handler.calls) == 20 or ("advisory" in form and seconds > 10)  # a verb that fails frees its row
    assert backend.rows() == []


@forms
async def test_a_service_ends_while_the_table_is_locked(
    form: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ends although the lock stays; what was in flight is handled by the next one."""
    monkeypatch.setattr("links.sql.mysql.trio_session.LANDING", 0.3)
    backend = made(form, request)
    bodies = [b"%d" % number for number in range(3)]
    backend.add(*bodies)
    entered, gate = trio.Event(), trio.Event()

    async def held(_: Delivery[Any]) -> None:
        entered.set()
        await gate.wait()

    with ExitStack() as stack:
        queue = backend.broker().queue(backend.table(), claim=backend.claim)
        async with open_runtime(Subscription(queue, held, name="billing"), grace=0.2, close_timeout=0.3) as runtime:
            await entered.wait()
            if "row lock" in form:  # its transaction would bar the lock
                gate.set()
                await until(lambda: not backend.rows(), 20)
            await trio.to_thread.run_sync(stack.enter_context, locked(backend))
            gate.set()
        first = runtime.ledger("billing")
    if backend.leased:
        await backend.alter("UPDATE jobs SET locked_until = NULL")
    handler = Handler()
    async with serving(backend, handler) as (_, books):
        await until(lambda: not backend.rows(), 60)
    assert books().acked + first.acked + first.unknown >= 3
    assert first.balanced


# --- columns and indexes


@forms
async def test_the_index_is_dropped_while_it_runs(form: str, request: pytest.FixtureRequest) -> None:
    """S-12.3: it says which one to create, and goes on when that is there."""
    backend = made(form, request)
    backend.add(b"before")
    handler = Handler()
    async with serving(backend, handler) as (runtime, books):
        await until(lambda: books().acked == 1, 20)
        await backend.alter("DROP INDEX due ON jobs")
        backend.add(b"after")
        await until(lambda: "no index matches the claim order (retry_after, id)" in str(runtime.statistics()), 20)
        ((said,),) = [statistics.degraded for statistics in runtime.statistics().values()]
        create = said.partition("create it: ")[2].partition(";")[0]
        assert books().received <= 2
        await backend.alter(create)
        await until(lambda: books().acked == 2, 40)
        await until(lambda: not runtime.statistics()["billing"].degraded, 20)
    assert handler.calls == [(b"before", 1), (b"after", 1)]
    assert books().balanced


CHANGES = {
    "added": ("ADD COLUMN region VARCHAR(9) NOT NULL DEFAULT 'north' FIRST", ""),
    "a different type": ("MODIFY attempt BIGINT UNSIGNED NOT NULL DEFAULT 1, MODIFY payload MEDIUMBLOB", ""),
    "renamed": ("RENAME COLUMN payload TO body", "RENAME COLUMN body TO payload"),
    "of no use": ("MODIFY retry_after DATE NOT NULL DEFAULT '2000-01-01'",
                  "MODIFY retry_after DATETIME(6) NOT NULL DEFAULT '2000-01-01'"),
    "case": ("RENAME COLUMN payload TO PayLoad", ""),
}  # fmt: skip


@forms
@pytest.mark.parametrize("change", CHANGES)
async def test_a_column_that_changes_while_it_runs(change: str, form: str, request: pytest.FixtureRequest) -> None:
    """Both tables: what is handled before and after is settled, and moves whole; what does not fit is named."""
    backend = made(form, request)
    backend.add(b"before", b"bad")
    do, undo = CHANGES[change]
    handler = Handler(bad=Retry(), worse=Retry())
    async with serving(backend, handler, Policy(max_attempts=1, dead_letter="dead")) as (runtime, books):
        await until(lambda: books().acked == books().dead_lettered == 1, 20)
        for name in ("dead", "jobs"):
            await backend.alter(f"ALTER TABLE {name} {do}")
        if undo:
            column = "payload" if change == "renamed" else "retry_after"
            await until(lambda: f"'{column}'" in str(runtime.statistics()), 20)
            for name in ("dead", "jobs"):
                await backend.alter(f"ALTER TABLE {name} {undo}")
        backend.add(b"after", b"worse")
        await until(lambda: books().acked == books().dead_lettered == 2, 40)
    once = [(b"after", 1), (b"bad", 1), (b"before", 1), (b"worse", 1)]
    # an advisory claim ends with the move that met other tables than were known, so the row comes again
    assert sorted(handler.calls) in ([once] if "advisory" not in form else [once, [*once, (b"worse", 2)]])
    assert backend.rows() == []
    assert len(backend.rows("dead")) == 2


# --- constraints


@forms
async def test_a_row_that_another_table_needs(form: str, request: pytest.FixtureRequest) -> None:
    """ON DELETE RESTRICT, DESIGN 3.8: not applied and not booked, the others are; when the child goes it is applied."""
    backend = made(form, request)
    backend.add(b"needed", b"good", b"fine")
    backend.run(
        "CREATE TABLE child (id INT PRIMARY KEY, job BIGINT, FOREIGN KEY (job) REFERENCES jobs (id) ON DELETE RESTRICT)"
    )
    backend.run("INSERT INTO child VALUES (1, 1)")
    handler = Handler()
    async with serving(backend, handler, concurrency=2) as (_, books):
        await until(lambda: books().acked == 2 and backend.payloads() == [b"needed"], 20)
        await until(lambda: (b"needed", 1) in handler.calls, 20)
        assert books().acked == 2
        await backend.alter("DELETE FROM child")
        await until(lambda: books().acked == 3, 40)
    assert backend.rows() == []
    assert books().balanced
    assert handler.calls.count((b"good", 1)) == handler.calls.count((b"fine", 1)) == 1
    if "advisory" not in form:
        assert handler.calls.count((b"needed", 1)) == 1


@forms
async def test_a_check_that_refuses_a_fourth_attempt(form: str, request: pytest.FixtureRequest) -> None:
    """S-2.10: the row is as it was and named, the others are handled; without the CHECK it goes on."""
    backend = made(form, request)
    backend.run("ALTER TABLE jobs ADD CONSTRAINT few CHECK (attempt <= 3)")
    backend.add(b"bad", b"good")
    handler = Handler(bad=Retry())
    async with serving(backend, handler, Policy(max_attempts=5, dead_letter="dead"), concurrency=2) as (runtime, books):
        await until(lambda: (b"bad", 3 if "row lock" in form else 2) in handler.calls and books().acked == 1, 20)
        await until(lambda: runtime.statistics()["billing"].degraded or "row lock" in form, 20)
        assert [(row["payload"], row["attempt"]) for row in backend.rows()] == [(b"bad", 3)]
        await backend.alter("ALTER TABLE jobs DROP CONSTRAINT few")
        await until(lambda: books().dead_lettered == 1, 60)
    attempts = [attempt for body, attempt in handler.calls if body == b"bad"]
    if "row lock" in form:  # between two tries its row is free, so the other place may have it, too: each one counts
        assert (attempts[:3], attempts[-1]) == ([1, 2, 3], 5)
        assert len(attempts) >= 5
    else:
        assert attempts == [1, 2, 3, 4, 5]
    assert backend.rows() == []
    assert books().balanced
