"""Settlement on SQLite: lease tokens, shared transactions, and rows with unusual values."""

from pathlib import Path
from typing import Any

import pytest
import trio

from links.errors import NotApplied
from links.sql import SqlBroker, Table
from links.sql.sqlite import statements
from settlement import Drop, Policy
from settlement.attempts import RETRY_HEADER
from settlement.sql import Finish, PutBack
from tests.support.sql_links import attached, open_link, settlement_for
from tests.support.sqlite_fixtures import Database
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.sqlite


# --- the token


async def test_successive_claims_have_different_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the clock does not advance between claims."""
    database = Database(tmp_path / "q.db", counts=False).create()
    database.add(b"body")
    queue = database.broker().queue(database.table())
    tokens = set()
    noon = statements.now()
    monkeypatch.setattr(statements, "now", lambda: noon)
    async with open_link(queue) as link:
        for _ in range(20):
            (received,) = await link.receive(1)
            tokens.add(received.token)
            assert await link.settle([settlement_for(received, PutBack(count=False))]) == [None]
    assert len(tokens) == 20


# --- a settlement that fails


async def test_bulk_finish_keeps_the_leases_of_rejected_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    noon = statements.now()
    monkeypatch.setattr(statements, "now", lambda: noon)
    database = Database(tmp_path / "q.db", marks=True).create()
    database.run("CREATE UNIQUE INDEX one_a_time ON jobs (processed_at)")
    database.add(b"a", b"b", b"c")
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(3)
        verdicts = await link.settle([settlement_for(each, Finish()) for each in received])
        assert [type(verdict) for verdict in verdicts] == [type(None), NotApplied, NotApplied]
        held = [(row["processed_at"] is None, row["locked_until"]) for row in database.rows()]
        assert held == [(False, None), (True, received[1].token[1]), (True, received[2].token[1])]


# --- malformed and unusual rows


async def test_a_null_payload_or_invalid_headers_make_a_row_unreadable(tmp_path: Path) -> None:
    """The attempt is still read, and the row can be finished."""
    database = Database(tmp_path / "q.db").create()
    database.run("INSERT INTO jobs (payload, attempt) VALUES (NULL, 2)")
    database.run("INSERT INTO jobs (payload, headers) VALUES ('x', '[broken')")
    async with open_link(database.broker().queue(database.table()), Policy(on_undecodable=Drop())) as link:
        null, headers = await link.receive(2)
        assert isinstance(null.unreadable, ValueError)
        assert isinstance(headers.unreadable, ValueError)
        assert (null.delivery.attempt, null.delivery.body, headers.delivery.body) == (2, b"", b"x")
        assert await link.settle([settlement_for(null, Finish()), settlement_for(headers, Finish())]) == [None, None]
    assert database.rows() == []


@pytest.mark.parametrize("odd", ["5", "0", "0.5", "'7'", "'[1]'", "x'ff'", "'" + "[" * 100_000 + "'"])
async def test_an_unreadable_row_does_not_affect_other_rows(odd: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id INTEGER PRIMARY KEY, payload BLOB, headers JSON, locked_until REAL)")
    for headers in ("NULL", odd, "NULL"):
        database.run(f"INSERT INTO jobs (payload, headers) VALUES ('p', {headers})")  # noqa: S608
    table = Table("jobs", id="id", payload="payload", headers="headers", locked_until="locked_until")
    async with open_link(database.broker().queue(table), Policy(on_undecodable=Drop())) as link:
        received = await link.receive(3)
        assert [each.unreadable is None for each in received] == [True, False, True]
        assert await link.settle([settlement_for(each, Finish()) for each in received]) == [None] * 3
    assert database.rows() == []


@pytest.mark.parametrize("row_mode", [False, True])
async def test_a_non_integer_attempt_makes_a_row_unreadable(row_mode: bool, tmp_path: Path) -> None:
    """The attempt is then taken from the retry header, and the row can be settled."""
    database = Database(tmp_path / "q.db").create()
    for attempt in (1, 1.5, 1e400):
        database.run(
            "INSERT INTO jobs (payload, headers, attempt) VALUES ('x', ?, ?)", f'{{"{RETRY_HEADER}": "4"}}', attempt
        )
    table: Table[Any] = database.table()
    if row_mode:
        table = Table("jobs", id="id", headers="headers", attempt="attempt", locked_until="locked_until")
    async with open_link(database.broker().queue(table)) as link:
        received = await link.receive(3)
        assert [each.unreadable is None for each in received] == [True, False, False]
        assert [each.delivery.attempt for each in received] == [1, 5, 5]
        assert await link.settle([settlement_for(each, Finish()) for each in received]) == [None] * 3
    assert database.rows() == []


async def test_ids_of_mixed_types_can_be_settled(tmp_path: Path) -> None:
    """One id column holds a number, text, a BLOB and invalid UTF-8."""
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id DEFAULT (random()) UNIQUE, payload BLOB, locked_until REAL)")
    for key in ("2.5", "'ä'", "x'00ff'", "cast(x'ff61' AS TEXT)", "NULL"):
        database.run(f"INSERT INTO jobs VALUES ({key}, 'p', NULL)")  # noqa: S608
    table = Table("jobs", id="id", payload="payload", locked_until="locked_until")
    async with open_link(database.broker().queue(table)) as link:
        received = await link.receive(10)
        assert [each.delivery.id for each in received] == ["2.5", "ä", "\\xffa", "00ff"]
        assert await link.settle([settlement_for(each, PutBack(count=False)) for each in received]) == [None] * 4
        received = await link.receive(10)
        assert not await link.extend(received)
        assert await link.settle([settlement_for(each, Finish()) for each in received]) == [None] * 4
    assert database.run("SELECT id FROM jobs") == [(None,)]


async def test_row_mode_delivers_the_row_as_it_was_before_the_claim(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"\xff")
    before = database.row()
    queue = SqlBroker(f"sqlite:///{database.path}").queue(
        Table("jobs", id="id", attempt="attempt", locked_until="locked_until")
    )
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        row: dict[str, Any] = received.delivery.message
        assert row == before
        assert b'"payload": {"base64": "/w=="}' in received.delivery.body


async def test_two_queues_of_one_broker_settle_concurrently(tmp_path: Path) -> None:
    """The links share transactions, but each receives its own results."""
    database = Database(tmp_path / "q.db", grouped=True).create()
    for group in ("a", "b"):
        database.add(*[b"%d" % number for number in range(50)], group=group)
    broker = database.broker()
    seen: dict[str, list[bytes]] = {"a": [], "b": []}

    async def consume(group: str) -> None:
        async with attached(broker.queue(database.table(), group=group)) as link:
            while len(seen[group]) < 50:
                received = await link.receive(3)
                seen[group] += [each.delivery.body for each in received]
                assert not any(await link.settle([settlement_for(each, Finish()) for each in received]))

    async with broker.connect():
        with trio.fail_after(PATIENCE):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(consume, "a")
                nursery.start_soon(consume, "b")
    assert seen["a"] == seen["b"] == [b"%d" % number for number in range(50)]
    assert database.rows() == []
