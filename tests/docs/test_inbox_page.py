"""The examples of docs/inbox.md."""

import sqlite3
from contextlib import closing

import pytest

from actors.testing import make_delivery
from links.sql import SqlBroker
from tests.support.manual_pages import Page

PAGE = Page("inbox")


@pytest.mark.sqlite
async def test_the_example_credits_once_and_old_records_are_purged(tmp_path):
    assert PAGE.run(tmp_path) == "[(250,)]\n"
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
        connection.execute("INSERT INTO seen VALUES ('billing', 'old', 1000000000)")
    broker = SqlBroker(tmp_path / "shop.db")
    async with broker.connect():
        assert await PAGE.load()["forget_old_messages"](broker) == 1


@pytest.mark.sqlite
async def test_the_orm_books_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = PAGE.load()
    engine = names["sessions"].kw["bind"]
    await SqlBroker(tmp_path / "shop.db").create(names["SEEN"])
    names["Base"].metadata.create_all(engine)
    for _ in range(2):
        await names["book"](make_delivery(names["Payment"]("p-1", 250)))
    engine.dispose()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert connection.execute("SELECT cents FROM entries").fetchall() == [(250,)]
