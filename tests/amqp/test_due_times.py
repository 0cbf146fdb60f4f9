"""Under an `App`, a message carries its due time, its attempt and its priority, and no handler is called early."""

import time
import uuid
from collections import Counter
from datetime import UTC, datetime

import pytest
import trio

from actors import App, Job, connected
from actors.admin import check, depth
from links import due_times
from links.amqp import AmqpBroker, Metadata
from links.amqp.connections.connection import AmqpConnection
from links.amqp.consuming.keeping import CopyPublisher
from links.amqp.vendors.artemis import ArtemisManagement
from links.sql import SqlBroker, Table
from settlement import Backoff, DeadLetter, Hold, RetryAfter, Stored
from settlement.due_times import DUE_HEADER, encode_due
from tests.servers import shared
from tests.support.amqp_fixtures import declare, take
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import rabbit_of, version_marks
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

HOURS = 7200
SOON = 0.3
CLASSIC = {"x-queue-type": "classic"}
ROUNDING = 0.002


def on(*cases):
    """Choose servers, each with the settings of an existing queue, or with None to leave the queue to `create`."""
    params = []
    for case in cases:
        server, existing = (case, None) if isinstance(case, str) else case
        marks = version_marks(server) if server[0].isdigit() else [pytest.mark.long] * (server != "artemis")
        params.append(pytest.param(server, existing, marks=[*marks, pytest.mark.every_case], id=str(case)))
    return pytest.mark.parametrize(("server", "existing"), params)


class Site:
    """One job's queue, and the calls that the handlers of all its workers have had."""

    def __init__(self, url, name):
        self.url = url
        self.name = name
        self.job = Job(name, int)
        self.calls = []
        self.times = []

    def app(self, outcome=lambda _delivery: None, **options):
        app = App(AmqpBroker(self.url), close_timeout=PATIENCE)

        @app.handle(self.job, **options)
        async def handle(delivery):
            self.calls.append((delivery.message, delivery.attempt))
            self.times.append(time.time())
            return outcome(delivery)

        return app

    async def wait_for(self, runtime, **counts):
        await runtime.wait_for(self.name, within=PATIENCE, **counts)


@pytest.fixture
def url(server, name):
    if not server[0].isdigit():
        with skip_if_unavailable(server):
            addresses = shared.addresses(server)
        yield addresses[0]
        return
    with rabbit_of(server, "quorum") as rabbit:
        rabbit.deletes(name, f"{name}.dead")
        yield rabbit.url


@pytest.fixture
def name():
    return f"job-{uuid.uuid4().hex}"


@pytest.fixture
async def site(url, name, existing):
    if existing is not None:
        await declare(AmqpBroker(url), name, existing)
    return Site(url, name)


def shift_clock(monkeypatch, seconds):
    monkeypatch.setattr(due_times, "wall_time", lambda: time.time() + seconds)


def first_fails(delay):
    return lambda delivery: RetryAfter(delay) if delivery.attempt == 1 else None


# --- retries


@on(("4.3", CLASSIC), "4.2", ("4.2", CLASSIC), "4.0")
async def test_deploys_keep_the_due_time_and_the_attempt_of_held_retries(site, monkeypatch):
    async with (app := site.app(first_fails(HOURS))).open(create=True) as runtime:
        await app.publish_many(site.job, range(3))
        await site.wait_for(runtime, delayed=3)
    shift_clock(monkeypatch, HOURS / 2)  # This is beyond the 10 minutes to which `Hold` cuts a delay by default.
    for _ in range(3):
        async with site.app().open() as runtime:
            await site.wait_for(runtime, delayed=3)
    assert len(site.calls) == 3

    shift_clock(monkeypatch, HOURS)
    async with site.app().open() as runtime:
        await site.wait_for(runtime, acked=3)
    assert Counter(site.calls) == {(number, attempt): 1 for number in range(3) for attempt in (1, 2)}


@on(("4.3", CLASSIC))
async def test_a_held_retry_whose_copy_is_refused_is_released(site, monkeypatch, caplog):
    async with (app := site.app(first_fails(HOURS))).open(create=True) as runtime:
        await app.publish(site.job, 1)
        await site.wait_for(runtime, delayed=1)
        monkeypatch.setattr(AmqpConnection, "has_alarm", True)
    monkeypatch.undo()
    assert "1 waiting retry(s) returned to the queue without their due times" in caplog.text
    async with site.app().open() as runtime:
        await site.wait_for(runtime, acked=1)
    assert site.calls == [(1, 1), (1, 1)]


@on("artemis")
async def test_the_only_handler_does_not_wait_for_the_copy_of_a_retry(site, monkeypatch):
    send = CopyPublisher.send
    copies_may_go = trio.Event()

    async def send_later(self, message):
        await copies_may_go.wait()
        await send(self, message)

    monkeypatch.setattr(CopyPublisher, "send", send_later)
    monkeypatch.setattr("actors.delivery.publishing.SLOW", HOURS)
    async with (app := site.app(first_fails(HOURS))).open(create=True) as runtime:
        await app.publish_many(site.job, [7, 8])
        await until(lambda: len(site.calls) == 2)
        copies_may_go.set()
        await site.wait_for(runtime, delayed=2)
    assert site.calls == [(7, 1), (8, 1)]


@on(("4.3", CLASSIC), "4.2")
async def test_crashes_use_no_attempt_of_a_message_that_waits(site, monkeypatch):
    async with (app := site.app()).open(create=True, consume=False):
        await app.publish(site.job, 1, headers={DUE_HEADER: encode_due(time.time() + HOURS)})
        async with app.broker.queue(site.name).attach("crash", lambda *_: None, PATIENCE) as link:
            (received,) = await link.receive(1)
            received.started = True  # The link then returns it as failed, as a broker does after a crash.
            await link.give_back([received])
    async with site.app().open() as runtime:
        await site.wait_for(runtime, delayed=1)
    shift_clock(monkeypatch, HOURS)
    async with site.app().open() as runtime:
        await site.wait_for(runtime, acked=1)
    assert site.calls == [(1, 1)]


@on(("4.3", CLASSIC))
async def test_a_pause_does_not_wait_for_held_retries(site):
    async with (app := site.app(first_fails(HOURS))).open(create=True) as runtime:
        await app.publish(site.job, 1)
        await site.wait_for(runtime, delayed=1)
        runtime.pause(site.name)
        (waiting,) = await take(app.broker, site.name, 1)
    assert (waiting.attempt, DUE_HEADER in waiting.headers) == (2, True)


@on("4.3", "artemis")
async def test_a_retry_that_the_broker_returns_early_is_held(site, monkeypatch, caplog):
    shift_clock(monkeypatch, -120)
    async with (app := site.app(first_fails(60))).open(create=True) as runtime:
        await app.publish_many(site.job, range(2))
        await site.wait_for(runtime, delayed=4)
        await app.publish(site.job, 2)
        await site.wait_for(runtime, delayed=6)
    assert sorted(site.calls) == [(0, 1), (1, 1), (2, 1)]
    assert runtime.ledger(site.name).received == 6
    assert caplog.text.count("clock is behind") == 1


@on("4.3", ("4.3", CLASSIC), "4.2", ("4.2", CLASSIC), "artemis", "activemq")
async def test_a_slow_clock_changes_neither_the_delays_nor_the_attempts(site, monkeypatch):
    shift_clock(monkeypatch, -120)
    async with (app := site.app(lambda _: RetryAfter(SOON), max_attempts=3)).open(create=True) as runtime:
        await app.publish(site.job, 1)
        await site.wait_for(runtime, dead_lettered=1)
    assert site.calls == [(1, 1), (1, 2), (1, 3)]
    assert site.times[2] - site.times[0] >= 2 * (SOON - ROUNDING)


@on("artemis")
async def test_a_job_that_gets_the_headers_of_a_retry_begins_at_attempt_1(site):
    passed_on = []

    def outcome(delivery):
        passed_on.append(delivery.headers)
        return RetryAfter(0.01) if (delivery.message, delivery.attempt) == (1, 1) else None

    async with (app := site.app(outcome)).open(create=True) as runtime:
        await app.publish(site.job, 1, headers={"tenant": b"acme"})
        await site.wait_for(runtime, acked=1)
        await app.publish(site.job, 2, headers=passed_on[-1])
        await site.wait_for(runtime, acked=2)
    assert site.calls == [(1, 1), (1, 2), (2, 1)]
    assert passed_on[-1]["tenant"] == b"acme"


@on("artemis")
async def test_artemis_is_given_a_time_and_not_a_delay(site):
    """It would begin a delay again at each restart."""
    annotations = []

    def outcome(delivery):
        annotations.append(Metadata.of(delivery).annotations)
        return first_fails(0.01)(delivery)

    async with (app := site.app(outcome)).open(create=True) as runtime:
        await app.publish(site.job, 1)
        await site.wait_for(runtime, acked=1)
    assert {"x-opt-delivery-time", "x-opt-delivery-delay"} & annotations[1].keys() == {"x-opt-delivery-time"}


@on("4.3", ("4.3", CLASSIC))
async def test_an_unusable_due_time_means_now(site, caplog):
    async with (app := site.app()).open(create=True) as runtime:
        for value in (b"tomorrow", b"9" * 17):
            await app.publish(site.job, 1, headers={DUE_HEADER: value})
        await site.wait_for(runtime, acked=2)
    assert caplog.text.count("is malformed") == 1


@on("4.3", ("4.3", CLASSIC), ("4.3", {"x-max-length": 50_000, "x-dead-letter-exchange": "amq.direct"}))
@pytest.mark.parametrize("backoff", [Backoff(), Backoff(600), Backoff(HOURS, maximum=HOURS)], ids=str)
async def test_check_names_the_remedy_for_a_backoff_that_cannot_be_held(site, existing, backoff):
    app = site.app(on_error=backoff)
    async with app.open(create=True, consume=False):
        pass
    texts = [each.text for each in await check(app.subscription(site.job))]
    is_too_long = existing is not None and backoff != Backoff()
    assert ["RabbitMQ 4.3" in each and "Stored" in each for each in texts] == [True] * is_too_long
    is_cut = is_too_long and existing is not CLASSIC and backoff.maximum == HOURS
    assert any("at most 600 s" in each for each in texts) == is_cut


@on(("4.3", CLASSIC))
async def test_a_hold_that_was_chosen_causes_no_warning(site):
    app = App(broker := AmqpBroker(site.url))
    job = Job(site.name, int, source=broker.queue(site.name, delays=Hold(10)))

    @app.handle(job, on_error=Backoff(600))
    async def handle(delivery): ...

    async with app.open(create=True, consume=False):
        pass
    assert await check(app.subscription(job)) == []


# --- delayed publishing


@on("4.3", "artemis")
async def test_a_delayed_job_waits_on_the_broker_and_uses_no_attempt(site, caplog):
    async with (app := site.app()).open(create=True) as runtime:
        await app.publish(site.job, 0, delay=HOURS)
        due = time.time() + SOON
        await app.publish(site.job, 1, delay=SOON)
        await app.publish(site.job, 2, due=datetime.fromtimestamp(due, UTC))
        await site.wait_for(runtime, acked=2)
    assert sorted(site.calls) == [(1, 1), (2, 1)]
    assert min(site.times) >= due - ROUNDING
    assert (await depth(app.subscription(site.job).source)).ready == 0
    assert not caplog.records


@pytest.mark.parametrize(
    ("options", "reason"), [({"delay": 1}, "delay"), ({"priority": 0}, "priorities")], ids=["delay", "priority"]
)
@on(("4.3", CLASSIC), ("4.3", {**CLASSIC, "x-max-priority": 2}), ("4.2", {}))
async def test_a_queue_that_would_ignore_an_option_gets_no_message(site, options, reason):
    site.job = Job(site.name, int, priority=True)
    async with (app := site.app()).open(create=True, consume=False):
        with pytest.raises(ValueError, match=f"nothing was published, because .* cannot .*{reason}"):
            await app.publish(site.job, 1, **options)
        assert (await depth(app.subscription(site.job).source)).ready == 0
    assert any("cannot honour" in each.text for each in await check(app.subscription(site.job)))


@on(("4.3", CLASSIC))
@pytest.mark.sqlite
async def test_an_early_message_waits_in_the_table_of_stored_delays(site, tmp_path):
    app = App(broker := AmqpBroker(site.url))
    delays = SqlBroker(f"sqlite:///{tmp_path}/delays.db").queue(Table.standard("delays"))
    job = Job(site.name, int, source=broker.queue(site.name, delays=Stored(delays)))

    @app.handle(job)
    async def handle(delivery): ...

    async with app.open(create=True) as runtime:
        await app.publish(job, 1, headers={DUE_HEADER: encode_due(time.time() + HOURS)})
        await site.wait_for(runtime, delayed=1)
        assert (await depth(delays)).delayed == 1


@on("4.3")
async def test_a_replay_is_due_at_once(site):
    """A worker of an earlier release can dead-letter a job before it is due."""
    app = site.app()
    async with app.open(create=True, consume=False):
        headers = {DUE_HEADER: encode_due(time.time() + HOURS)}
        await app.broker.publisher(f"{site.name}.dead").publish(b"1", headers)
    await app.dead_letters(site.job).replay()
    async with app.open() as runtime:
        await site.wait_for(runtime, acked=1)


# --- priorities


@on("4.3", ("4.3", {**CLASSIC, "x-max-priority": 9}), "4.2", "artemis")
async def test_lower_priorities_come_first_also_after_a_retry_and_a_replay(site):
    site.job = Job(site.name, int, priority=True)
    app = site.app(lambda delivery: first_fails(0.01)(delivery) or DeadLetter())
    async with app.open(create=True, consume=False):
        for priority in (-28, 5):
            with pytest.raises(ValueError, match=f"to 4, which leaves out {priority}"):
                await app.publish(site.job, priority, priority=priority)
        for priority in (4, 1, None, -1, -5):
            await app.publish(site.job, priority or 0, priority=priority)
    async with app.open() as runtime:
        await site.wait_for(runtime, dead_lettered=5)
    assert [number for number, attempt in site.calls if attempt == 1] == [-5, -1, 0, 1, 4]

    await app.dead_letters(site.job).replay()
    async with connected(app.broker):
        replayed = await take(app.broker, site.name, 5)
    assert [Metadata.of(each).priority for each in replayed] == [9, 5, 4, 3, 0]


# --- consumer timeouts


@on(("4.3", {"x-consumer-timeout": 1, "x-delivery-limit": -1}))
async def test_the_consumer_timeout_covers_within(site, caplog):
    app = App(AmqpBroker(site.url))
    finish = trio.Event()

    @app.handle(site.job, within=PATIENCE)
    async def wait(delivery):
        site.calls.append(delivery.attempt)
        await finish.wait()

    # A second queue has the same timeout, and shows when that must have passed.
    unlimited = Job("unlimited", int, source=app.broker.queue(f"{site.name}.dead"))
    await declare(app.broker, f"{site.name}.dead", {"x-consumer-timeout": 1, "x-delivery-limit": -1})

    @app.handle(unlimited, max_attempts=None, dead_letter=None)
    async def wait_too(_delivery):
        await finish.wait()

    async with app.open() as runtime:
        await app.publish(site.job, 1)
        await until(lambda: site.calls)
        await app.publish(unlimited, 1)
        await until(lambda: "keeps taking deliveries back" in str(runtime.health()))
        finish.set()
        await site.wait_for(runtime, acked=1)
    assert site.calls == [1]
    assert "this worker asks for a longer one" in caplog.text


# --- Artemis


@on("artemis")
async def test_a_key_does_not_tie_jobs_to_one_worker(site):
    finish = trio.Event()
    keys = []
    busy = App(AmqpBroker(site.url))

    @busy.handle(site.job)
    async def block(delivery):
        keys.append(delivery.key)
        await finish.wait()

    async with busy.open(create=True):
        await busy.publish_many(site.job, range(10), key=lambda _: "ada")
        await until(lambda: keys)
        async with site.app().open() as runtime:
            await site.wait_for(runtime, acked=1)
        finish.set()
    assert keys[0] == "ada"


@on("artemis")
async def test_an_artemis_that_reports_no_ring_size_takes_jobs(site, monkeypatch):
    list_queues = ArtemisManagement._list_queues

    async def as_in_2_16(*arguments):
        return [{name: row[name] for name in row.keys() - {"ringSize"}} for row in await list_queues(*arguments)]

    monkeypatch.setattr(ArtemisManagement, "_list_queues", as_in_2_16)
    async with (app := site.app()).open(create=True) as runtime:
        await app.publish(site.job, 1)
        await site.wait_for(runtime, acked=1)
