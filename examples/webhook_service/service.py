"""A FastAPI service that accepts events, queues them in a table, and delivers each one to a webhook.

    export DATABASE_URL=sqlite:///webhooks.db WEBHOOK_URL=http://127.0.0.1:9000/hook
    hypercorn --worker-class trio service:app
    trio-settlement dead list service:webhooks

The status page, probes and metrics are under /consumer/. Add authentication before you expose the service.
"""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import httpx  # noqa: ASYNC127 -- the client that the tests lock
from fastapi import FastAPI
from pydantic import BaseModel

from actors import Subscription, from_json, open_runtime, to_json
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp
from actors.monitoring.tracing import Tracing
from links.sql import SqlBroker, Table
from settlement import Ack, Backoff, DeadLetter, Delivery, Outcome, Policy

WEBHOOK_URL = os.environ["WEBHOOK_URL"]
client = httpx.AsyncClient(timeout=10, trust_env=False)


class Event(BaseModel):
    """An event. Delivery is at least once, so the receiver should ignore an `id` that it has seen."""

    id: int
    kind: str


async def deliver(delivery: Delivery[Event]) -> Outcome:
    """Call the webhook. If this is cancelled, the event stays in the queue."""
    response = await client.post(WEBHOOK_URL, json=delivery.message.model_dump())
    if response.is_success:
        return Ack()
    if response.is_client_error and response.status_code not in (408, 429):  # a retry would not help
        return DeadLetter(f"the receiver rejected the event with status {response.status_code}")
    # Not raise_for_status(): its text would put the URL, which is often a secret, into the log.
    raise ConnectionError(f"the receiver answered with status {response.status_code}")


broker, table = SqlBroker(os.environ["DATABASE_URL"]), Table.standard("webhooks")
policy = Policy(max_attempts=5, dead_letter="dead_webhooks", on_error=Backoff(), record_failure=True)
webhooks = Subscription(broker.queue(table), deliver, decode=from_json(Event), policy=policy, concurrency=8, rate=50)
metrics, tracing = Metrics(), Tracing()
status = StatusApp(metrics=metrics)
publisher = tracing.publisher(broker.publisher(table))


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncGenerator[None, None]:
    """Consume while the server runs, and drain when it stops."""
    await broker.create(table)
    async with client, open_runtime(webhooks, instruments=[metrics, tracing, status]):
        yield


app = FastAPI(lifespan=lifespan)
app.mount("/consumer", status)


@app.post("/events", status_code=202)
async def accept(event: Event) -> None:
    """Answer once the event is committed. If the request is cancelled, the event may still be queued."""
    await publisher.publish(to_json(event))
