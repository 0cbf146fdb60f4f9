"""The previous release reads jobs with the fields header. Its retries keep that, and its copies of it do no harm."""

import uuid

import pydantic
import pytest

from actors import App, Job
from tests.compat.test_shared_delays import BROKERS, release_worker
from tests.promises.application import Journal
from tests.promises.conftest import server  # noqa: F401 -- a fixture
from tests.promises.test_scenarios import TRANSPORTS
from tests.support.waiting import PATIENCE, until

RELEASE_WORKER = f"""
import sys, pydantic, trio
from actors import App, Job
from settlement import RetryAfter

url, name, journal = sys.argv[1:]
if url.startswith("pubsub://"):
    from links.pubsub import PubSubBroker
    broker = PubSubBroker("shop", emulator=url.removeprefix("pubsub://"))
elif url.startswith("amqp"):
    from links.amqp import AmqpBroker
    broker = AmqpBroker(url)
else:
    from links.sql import SqlBroker
    broker = SqlBroker(url)
app = App(broker, close_timeout={PATIENCE})

class Update(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None

job, copied = Job(name, Update), []

@app.handle(job)
async def handle(delivery):
    if not copied:
        copied.append(await app.publish(job, Update(name="Bob", email="bob@example.com"), headers=delivery.headers))
    with open(journal, "a") as file:
        file.write(f"read {{delivery.message.name}}\\n")
    return RetryAfter(0.5, counted=False)

async def main():
    async with app.open():
        await trio.lowlevel.wait_readable(0)

trio.run(main)
"""


class Update(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


@pytest.mark.costly
@pytest.mark.servers
@pytest.mark.slow
@pytest.mark.parametrize(
    "transport", [pytest.param(name, marks=TRANSPORTS[name]) for name in (*BROKERS, "postgres", "mysql", "sqlite")]
)
async def test_unset_fields_pass_through_a_worker_of_the_release(transport, server, tmp_path):  # noqa: F811
    journal = Journal(tmp_path / "journal")
    job = Job(f"shared_{uuid.uuid4().hex[:12]}", Update)
    received = {}

    async def handle(delivery):
        received[delivery.message.name] = delivery.message.model_fields_set

    async with server.serving():
        await server.prepare(job)
        app = App(server.broker(), close_timeout=PATIENCE)
        app.handle(job)(handle)
        async with app.open(consume=False, create=True):
            await app.publish(job, Update(name="Ada"))
        async with release_worker(server.url, job, journal, RELEASE_WORKER):
            await until(lambda: {"Ada", "Bob"} <= set(journal.subjects("read")), explain=journal.events)
        await server.expire_leases([job])
        async with app.open():
            await until(lambda: len(received) == 2)

    assert received == {"Ada": {"name"}, "Bob": {"name", "email"}}
