"""`check` fails if the waiting messages cannot be decoded, and leaves them as they are."""

import re
from dataclasses import dataclass

import pytest
import trio

from actors import App, Job, Subscription
from actors.admin import Filter, Jobs, check
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table
from settlement import Backoff, Policy
from tests.support.dead_letter_app import ack, on
from tests.support.sql_databases import MARKS, url_of
from tests.support.sql_variants import Backend

DATABASES = [pytest.param(name, marks=marks) for name, marks in MARKS.items()]
NUMBERS = Job("numbers", int)


@pytest.fixture(params=["memory", *DATABASES])
def broker(request):
    if request.param == "memory":
        return MemoryBroker()
    return SqlBroker(url_of(Backend.of(f"{request.param} lease", 1, request)))


def subscribe(broker, decode):
    source = broker.queue("numbers" if isinstance(broker, MemoryBroker) else Table.standard("numbers"))
    policy = Policy(max_attempts=5, dead_letter="dead_numbers", on_error=Backoff())
    return Subscription(source, ack, decode=decode, policy=policy)


async def errors(subscription):
    found = [each for each in await check(subscription) if each.level == "error"]
    assert all(each.subscription == subscription.name for each in found)
    return [each.text for each in found]


@pytest.mark.every_case
async def test_a_bounded_sample_has_the_oldest_the_newest_and_delayed_messages(broker, monkeypatch):
    monkeypatch.setattr("actors.admin.backlog._AT_EACH_END", 5)
    app = App(broker)
    app.add(NUMBERS)
    seen = []

    def decode(body, headers):
        seen.append(int(body))
        if int(body) in refused:
            raise LookupError(headers["tenant"].decode())

    async with app.open(consume=False, create=True):
        for start, delay in ((0, None), (20, 3600), (40, 7200), (60, None)):
            for number in range(start, start + 20):
                await app.publish(NUMBERS, number, delay=delay, headers={"tenant": b"acme"})
    subscription = subscribe(broker, decode)
    before = await Jobs(subscription).list(limit=None)

    refused = set()
    assert await errors(subscription) == []
    assert len(seen) == len(set(seen)) <= 30
    assert {0, 79} <= set(seen)
    assert {number // 20 for number in seen} == {0, 1, 2, 3}

    refused = {0, 79}
    count = len(seen)
    [error] = await errors(subscription)
    assert re.findall(r"\d+", error) == ["2", str(count), "80", before[0].id]
    assert "LookupError: acme" in error
    after = await Jobs(subscription).list(limit=None)
    assert [(job.id, job.state, job.attempt) for job in after] == [(job.id, job.state, job.attempt) for job in before]


@dataclass
class Upload:
    name: str


@dataclass
class UploadInLanguage:
    name: str
    language: str


async def test_a_new_required_field_fails_the_check_until_the_backlog_is_gone(broker):
    old_job = Job("uploads", Upload)
    old = App(broker)
    old.add(old_job)
    async with old.open(consume=False, create=True):
        await old.publish(old_job, Upload("confidential"))
    new = App(broker)
    new_job = Job("uploads", UploadInLanguage)
    new.handle(new_job)(ack)
    subscription = new.subscription(new_job)

    [error] = await errors(subscription)
    assert "language" in error
    assert "confidential" not in error
    await old.jobs(old_job).delete(Filter())
    assert await errors(subscription) == []


@pytest.fixture(params=DATABASES)
def filled_broker(request):
    backend = Backend.of(f"{request.param} lease", 1, request)
    broker = SqlBroker(url_of(backend))
    trio.run(broker.create, NUMBERS)
    backend.run("INSERT INTO numbers (body, partition_key, attempt) VALUES ('1', 'ada', 1), ('2', 'bob', 6)")
    return broker


async def test_in_row_mode_the_decoder_gets_the_row_and_a_suspect_is_left_out(filled_broker):
    table = Table("numbers", id="id", attempt="attempt", locked_until="locked_until", retry_after="due")
    seen = []
    policy = Policy(max_attempts=5, dead_letter="dead_numbers", on_error=Backoff())
    assert await errors(Subscription(filled_broker.queue(table), ack, decode=seen.append, policy=policy)) == []
    assert [row["partition_key"] for row in seen] == ["ada"]


@on("amqp", "4.3-quorum", "pubsub")
async def test_nothing_is_received_from_a_broker(site):
    await site.broker.publisher(site.queue.name).publish(b"lamp")
    seen = []
    await check(Subscription(site.queue, ack, decode=seen.append))
    assert seen == []
    assert (await site.take(1))[b"lamp"].attempt == 1
