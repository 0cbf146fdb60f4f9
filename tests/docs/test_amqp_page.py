"""The examples of docs/amqp.md."""

import pytest

from tests.support.waiting import PATIENCE

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import App, open_runtime
from links.amqp import AmqpBroker, EmbeddedBroker, Metadata
from settlement import RetryAfter
from tests.support.manual_pages import Page

PAGE = Page("amqp")

pytestmark = pytest.mark.amqp


@pytest.mark.servers
def test_example(tmp_path):
    assert PAGE.run(tmp_path) == "shipping a lamp\n"


async def test_the_subscription_runs_without_warnings(capsys, caplog):
    async with EmbeddedBroker().serve() as url:
        orders = Page("subscriptions-on-brokers").load(only=0)["subscribe"](url, PAGE.load()["ship"])
        async with open_runtime(orders) as runtime:
            await orders.source.broker.publisher("orders").publish(b"a lamp", metadata=Metadata(subject="paid", ttl=60))
            await runtime.wait_for("orders", acked=1, within=PATIENCE)
    assert (capsys.readouterr().out, caplog.records) == ("shipping a lamp\n", [])


@pytest.mark.slow
@pytest.mark.sqlite
async def test_stored_delay_passes_through_the_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with EmbeddedBroker().serve() as url:
        broker = AmqpBroker(url)
        app, job = App(broker), PAGE.load()["with_stored_delays"](broker)

        @app.handle(job)
        async def ship(delivery):
            return RetryAfter(0.1) if delivery.attempt == 1 else None

        async with app.open(create=True) as runtime:
            await app.publish(job, "a lamp")
            await runtime.wait_for("orders", delayed=1, acked=1, within=PATIENCE)
            await runtime.wait_for("delays (stored)", acked=1, within=PATIENCE)
