"""OAuth 2 tokens are renewed on the open connection, with RabbitMQ's own plugin."""

import logging
import traceback
from uuid import uuid4

import pytest
import trio

from tests.support.waiting import PATIENCE

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, connected, open_runtime
from links.amqp import AmqpBroker
from links.errors import ConnectionBroken
from settlement import Hold, RetryAfter
from tests.servers import rabbitmq, rabbitmq_oauth
from tests.servers.rabbitmq_oauth import token
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import DEFAULT_VERSION, version_marks
from tests.support.waiting import until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

LIFETIME = 6


@pytest.fixture(scope="module", params=[pytest.param(each, marks=version_marks(each)) for each in ("4.3", "4.2")])
def url(request):
    optional = request.param in rabbitmq.FROM_DEBIAN and request.param != DEFAULT_VERSION
    with skip_if_unavailable(f"RabbitMQ {request.param}", optional=optional):
        rabbitmq.install(request.param)
    with rabbitmq_oauth.running_server(request.param) as server:
        yield server.url.replace("guest:guest", "worker")


def assert_hidden(tokens, text):
    assert not [part for each in tokens for part in each.split(".")[1:] if part in text]


@pytest.mark.long
async def test_handlers_and_delays_outlast_a_token_although_a_renewal_fails(url, caplog):
    caplog.set_level(logging.DEBUG)
    name, tokens, calls = uuid4().hex, [], []

    def password():
        tokens.append(token(LIFETIME))
        if len(tokens) == 2:
            raise ConnectionError(tokens[0])
        return tokens[-1]

    async def handler(delivery):
        calls.append(delivery.body)
        if delivery.body == b"delayed":
            return RetryAfter(600)
        await trio.sleep(LIFETIME + 2)
        return None

    broker = AmqpBroker(url, password=password, durable=True)
    async with connected(broker):
        async with broker.management() as management:
            await management.declare(name)
        async with open_runtime(Subscription(broker.queue(name, delays=Hold(2)), handler, concurrency=2)) as runtime:
            for body in (b"delayed", b"slow"):
                await broker.publisher(name).publish(body)
            await until(lambda: "password function raised ConnectionError" in str(runtime.health().problems))
            await runtime.wait_for(name, acked=1, within=PATIENCE)
            assert not runtime.health().degraded
            assert sorted(calls) == [b"delayed", b"slow"]
            assert broker.connection_count == 1
    assert "the token was not renewed" in caplog.text
    assert_hidden(tokens, caplog.text)


@pytest.mark.long  # in another worker, it starts a node of its own
async def test_invalid_new_token_ends_the_connection_without_being_quoted(url):
    tokens = [token(LIFETIME), token(600, key=b"another key" * 3)]
    with trio.fail_after(30), pytest.raises(ConnectionBroken, match="credential update failed") as broken:
        async with AmqpBroker(url, password=iter(tokens).__next__).connect():
            await trio.sleep_forever()
    assert_hidden(tokens, "".join(traceback.format_exception(broken.value)))
