"""What a message that was published with AMQP 0-9-1 loses in RabbitMQ's conversion; see "What copies keep"."""

import pytest

from actors import Subscription, open_runtime
from actors.admin import DeadLetters
from links.amqp import AmqpBroker
from settlement import DeadLetter, Drop, Hold, Policy
from tests.support.amqp_fixtures import Handler
from tests.support.rabbitmq_fixtures import manage, shapes
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

KEPT = {"task": "ship", "retries": 0, "x-array": [1, "a"], "x-table": {"a": 1}}
SENT = {**KEPT, "timelimit": [5, 10], "stamps": {"a": 1}, "stamped_headers": ["a"]}


def headers_in(rabbit, queue):
    """Read those of the sent headers that the first message has. The management API uses AMQP 0-9-1."""
    request = {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}
    [message] = manage(rabbit.node, "POST", f"queues/%2F/{queue}/get", request)
    return {name: value for name, value in message["properties"]["headers"].items() if name in SENT}


@shapes(kind="classic")
@pytest.mark.parametrize("by_broker", [True, False])
async def test_arrays_and_tables_survive_a_copy_only_under_an_x_name(rabbit, by_broker):
    dead = await rabbit.queue()
    name = await rabbit.queue({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})
    message = {"routing_key": name, "payload": "m", "payload_encoding": "string", "properties": {"headers": SENT}}
    manage(rabbit.node, "POST", "exchanges/%2F/amq.default/publish", message)
    handler = Handler({b"m": [Drop() if by_broker else DeadLetter()]})
    source = AmqpBroker(rabbit.url).queue(name, delays=Hold(1))
    subscription = Subscription(source, handler, policy=Policy(dead_letter=dead))
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for(name, received=1, within=PATIENCE)
        await handler.has(b"m")
    await rabbit.until_depth(dead, 1)
    assert "timelimit" not in handler.deliveries[0].headers
    assert headers_in(rabbit, dead) == (SENT if by_broker else KEPT)
    await rabbit.until_depth(dead, 1)
    assert (await DeadLetters(subscription).replay()).done == 1
    assert headers_in(rabbit, name) == KEPT
