"""An app on Artemis loses no job to a failed lookup, or to the broker's own delivery limit."""

import json
import signal
import sys
import uuid
from contextlib import suppress

import pytest
import trio

from actors import App, Job, Subscription, connected, open_runtime
from actors.admin import check, depth
from links.amqp import AmqpBroker
from links.amqp.vendors.artemis import artemis_management
from links.errors import LinkBroken, PublishNotAccepted
from settlement import RetryAfter
from tests.servers import activemq, java, shared
from tests.support.amqp_fixtures import Handler, declare, take
from tests.support.availability import skip_if_unavailable
from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]


@pytest.fixture
def url():
    with skip_if_unavailable("artemis"):
        return shared.addresses("artemis")[0]


@pytest.fixture
def job():
    return Job(f"job-{uuid.uuid4().hex}", str)


async def succeed(delivery):
    pass


async def configure(url, address, settings):
    async with connected(broker := AmqpBroker(url)), artemis_management(broker.connection) as client:
        await client.call("broker", "addAddressSettings", address, json.dumps(settings))


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


# --- lookups


@pytest.fixture
def small_server(policy):
    """A broker of its own, which ten messages of 50 kB fill."""
    settings = (
        "-Dbrokerconfig.globalMaxSize=300000",
        f"-Dbrokerconfig.addressSettings.#.addressFullMessagePolicy={policy}",
    )
    with (
        skip_if_unavailable("artemis"),
        activemq.running_server("artemis", java_options=(*java.QUICK_START, *settings)) as server,
    ):
        yield server


async def fill(url):
    async with connected(broker := AmqpBroker(url, durable=True)):
        with suppress(PublishNotAccepted):
            for _ in range(10):
                await broker.publisher("backlog").publish(b"x" * 50_000)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("policy", ["FAIL", pytest.param("DROP", marks=pytest.mark.long)])
async def test_a_full_broker_is_asked_again_and_its_workers_go_on(small_server, job, monkeypatch, caplog):
    monkeypatch.setattr("links.amqp.connections.connection.LOOKUP_RETRY_INTERVAL", 0.0)
    url = small_server.url
    broker = AmqpBroker(url)
    app = App(broker)
    full = trio.Event()

    @app.handle(job)
    async def fail_once(delivery):
        await full.wait()
        return RetryAfter(0.01) if delivery.attempt == 1 else None

    await declare(broker, job.name, {"address": "shop"})
    async with app.open(consume=False):
        await app.publish(job, "before")
    async with app.open() as runtime:
        await fill(url)
        with pytest.raises(PublishNotAccepted, match=r"cannot look up.*was not sent"):
            await app.publish(job, "during")
        with pytest.raises(LinkBroken):
            await depth(broker.queue(job.name))
        full.set()
        await runtime.wait_for(job.name, acked=1, within=PATIENCE)

        async with open_runtime(Subscription(broker.queue("backlog"), Handler())):
            await until(lambda: activemq.counts(small_server.counts_url, "backlog").messages == 0)
        await app.publish(job, "after")
        await runtime.wait_for(job.name, acked=2, within=PATIENCE)
    assert "permission" not in caplog.text


async def test_a_late_response_is_used(url, job, monkeypatch, caplog):
    broker = AmqpBroker(url)
    await declare(broker, job.name, {"address": uuid.uuid4().hex})
    monkeypatch.setattr("links.amqp.vendors.artemis._RESPONSE_WAIT", 0.0)
    monkeypatch.setattr("links.amqp.vendors.artemis._ECHO_WAIT", 0.2)
    app = App(broker)
    async with app.open(consume=False):
        await app.publish(job, "late")
        await take(broker, job.name, 1)
    assert "cannot ask" not in caplog.text


# --- the delivery limit


CRASHING_WORKER = """
import os, signal, sys, trio
from actors import App, Job
from actors.admin import depth
from links.amqp import AmqpBroker

app = App(AmqpBroker(sys.argv[1]))
job = Job(sys.argv[2], str)

@app.handle(job, concurrency=4, max_attempts=1)
async def handle(delivery):
    await trio.sleep(0.05)
    if delivery.message == "fatal":
        os.kill(os.getpid(), signal.SIGKILL)
    await trio.sleep(0.05)
    print(delivery.message, flush=True)

async def main():
    with trio.fail_after(60):
        async with app.open():
            while (left := await depth(app.subscription(job).source)).ready or left.in_flight:
                await trio.sleep(0.2)

trio.run(main)
"""
MAX_STARTS = 60
"""Three would do, but Artemis leaves some crashes uncounted."""


@pytest.mark.slow
async def test_a_fatal_job_is_the_only_dead_letter_at_the_lowest_limit_without_a_warning(url, job):
    await configure(url, job.name, {"maxDeliveryAttempts": 3})
    app = App(broker := AmqpBroker(url))
    healthy = [*"abcde"]
    async with app.open(consume=False):
        await app.publish_many(job, ["fatal", *healthy])
    handled = set()
    command = [sys.executable, "-c", CRASHING_WORKER, url, job.name]
    for _ in range(MAX_STARTS):
        worker = await trio.run_process(command, cwd=ROOT, capture_stdout=True, check=False)
        handled.update(worker.stdout.decode().split())
        if worker.returncode != -signal.SIGKILL:
            break
    assert (worker.returncode, sorted(handled)) == (0, healthy)
    assert (await depth(broker.queue(f"{job.name}.dead"))).ready == 1
    async with connected(broker):
        [dead] = await take(broker, f"{job.name}.dead", 1)
    assert dead.headers["x-failure-error-type"] == b"HandlerCrashed"


async def test_deploys_use_none_of_the_brokers_deliveries(url, job, monkeypatch):
    # If a link detached before a slow broker had answered its drain, the jobs in transit would be counted.
    monkeypatch.setattr("links.amqp.consuming.link.DRAIN_TIMEOUT", PATIENCE)
    await configure(url, job.name, {"maxDeliveryAttempts": 1})  # One counted delivery would remove a job.
    app = App(AmqpBroker(url), grace=0.01, close_timeout=PATIENCE)
    attempts = []
    deployed = trio.Event()

    @app.handle(job, concurrency=4)
    async def slow(delivery):
        attempts.append(delivery.attempt)
        await deployed.wait()

    async with app.open(consume=False, create=True):
        await app.publish_many(job, ["small", "large" * 30_000] * 6)
    for _ in range(12):
        attempts.clear()
        async with app.open():
            await until(lambda: len(attempts) == 4)
    deployed.set()
    async with app.open() as runtime:
        await runtime.wait_for(job.name, acked=12, within=PATIENCE)
    assert set(attempts) == {1}


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("user", "settings", "options", "expected"),
    [
        ("guest", {}, {}, ()),
        ("guest", {}, {"max_attempts": 8}, ()),
        ("guest", {}, {"max_attempts": 9}, ()),
        ("guest", {}, {"max_attempts": 9, "isolate_crashes": False}, ()),
        ("guest", {"maxDeliveryAttempts": -1}, {"max_attempts": 50}, ()),
        ("guest", {"maxDeliveryAttempts": 3, "deadLetterAddress": "failed"}, {}, ()),
        ("guest", {"deadLetterAddress": ""}, {}, ()),
        ("guest", {"deadLetterAddress": ""}, {"isolate_crashes": False}, ("discards a message after 10",)),
        ("guest", {"redeliveryDelay": 60_000}, {}, ("'DLQ' after 10", "redelivery-delay")),
        ("guest", {"defaultLastValueKey": "item"}, {}, ("'DLQ' after 10", "last-value")),
        ("guest", {"defaultPurgeOnNoConsumers": True}, {}, ("'DLQ' after 10", "no consumer")),
        ("unmanaged", {}, {"max_attempts": 9}, ()),
    ],
)
async def test_start_up_and_check_name_a_limit_that_crashes_can_reach(
    *, url, job, caplog, user, settings, options, expected
):
    def new_app():
        app = App(AmqpBroker(url.replace("guest:", f"{user}:")))
        app.handle(job, **options)(succeed)
        return app

    await configure(url, job.name, settings)
    async with new_app().open():
        logged = warnings_in(caplog)
    found = [each.text for each in await check(new_app().subscription(job))]
    for texts in (logged, found):
        about_limit = [each for each in texts if "max-delivery-attempts" in each]
        assert len(about_limit) == bool(expected)
        assert all(words in about_limit[0] for words in expected)


async def test_the_first_large_job_warns_that_its_crashes_are_not_counted(url, job, caplog):
    app = App(AmqpBroker(url))
    app.handle(job)(succeed)
    async with app.open() as runtime:
        await app.publish(job, "small")
        await runtime.wait_for(job.name, acked=1, within=PATIENCE)
        assert not warnings_in(caplog)
        await app.publish_many(job, ["large" * 30_000] * 2)
        await runtime.wait_for(job.name, acked=3, within=PATIENCE)
    [warning] = warnings_in(caplog)
    assert "'DLQ' after 10 deliveries" in warning
    assert "100,000 bytes" in warning
