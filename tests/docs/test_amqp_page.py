"""The examples and option tables of docs/amqp.md."""

import sqlite3
from contextlib import closing

import pytest

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, open_runtime
from links.amqp import AT_LEAST_ONCE, AmqpBroker, EmbeddedBroker
from settlement import Copies
from tests.support.manual_pages import Page
from tests.support.sqlite_fixtures import until

PAGE = Page("amqp")

pytestmark = pytest.mark.amqp


@pytest.mark.servers
def test_example(tmp_path):
    assert PAGE.run(tmp_path) == "shipping a lamp at attempt 2\n"


def test_option_tables_match_the_code():
    PAGE.check_options("`AmqpBroker` option", AmqpBroker)
    for method in (AmqpBroker.queue, AmqpBroker.topic, AmqpBroker.raw):
        PAGE.check_options("Source option", method, Copies=Copies, AT_LEAST_ONCE=AT_LEAST_ONCE)


@pytest.mark.sqlite
async def test_stored_delay_passes_through_the_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = PAGE.load()
    with closing(sqlite3.connect("delays.db")) as connection:
        connection.executescript(names["DELAYS"].ddl("sqlite"))
    async with EmbeddedBroker().serve() as url:
        broker = AmqpBroker(url)
        async with open_runtime(Subscription(names["orders_with_stored_delays"](broker), names["ship"])) as runtime:
            await broker.publisher("orders").publish(b"a lamp")
            await until(lambda: runtime.ledger("orders").acked == runtime.ledger("delays (stored)").acked == 1)
