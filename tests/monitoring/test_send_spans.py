"""What an app adds to its `send` spans."""

import pytest

from actors import App, Job
from tests.monitoring.test_tracing import pubsub_broker


@pytest.mark.pubsub
@pytest.mark.servers
async def test_a_send_span_has_the_id_of_its_message_or_the_size_of_its_batch(tracing, spans):
    job = Job("orders", int)
    ids = {}
    async with pubsub_broker() as (broker, _):
        app = App(broker, instruments=[tracing])
        app.handle(job)(lambda delivery: ids.update({delivery.message: delivery.id}))
        async with app.open(create=True) as runtime:
            await app.publish(job, 1)
            await app.publish_many(job, [2, 3])
            await runtime.wait_for("orders", acked=3)
    names = ("messaging.message.id", "messaging.batch.message_count")
    assert [tuple(map(span.attributes.get, names)) for span in spans.of("PRODUCER")] == [(ids[1], None), (None, 2)]
