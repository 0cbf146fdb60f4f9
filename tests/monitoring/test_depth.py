"""The counts of queues and dead letters that the metrics and the status page show, and what they cost."""

import logging
import math
from functools import partial
from itertools import pairwise

import pytest
import trio
from prometheus_client import CollectorRegistry

from actors import App, Job, Subscription, open_runtime
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp
from links.abc import Depth, QueueAdmin
from links.errors import LinkRefused
from links.memory import MemoryBroker
from links.sql import SqlBroker
from settlement import DeadLetter, Policy
from tests.actors.doubles import answers, numbered
from tests.monitoring.test_status import mounted
from tests.support.rabbitmq_fixtures import shapes
from tests.support.sql_variants import Backend, backends
from tests.support.waiting import until

DEAD = Policy(max_attempts=3, dead_letter="dead")


class Monitors:
    def __init__(self, **options):
        self.registry = CollectorRegistry()
        self.metrics = Metrics(self.registry, **options)
        self.status = StatusApp(metrics=self.metrics)
        self.both = [self.metrics, self.status]

    def value(self, metric, subscription="q", **labels):
        return self.registry.get_sample_value(f"trio_settlement_{metric}", {"subscription": subscription, **labels})

    async def json(self):
        return (await mounted(self.status).get("/status.json")).json()["subscriptions"][0]


class Counted(MemoryBroker):
    """Records when each count begins and ends. `behaviours` has async functions that run before a queue's count."""

    def __init__(self, **behaviours):
        super().__init__()
        self.behaviours, self.counts = behaviours, []

    def admin(self, queue):
        admin = super().admin(queue)
        real = admin.depth

        async def depth():
            start = trio.current_time()
            try:
                await self.behaviours.get(queue.name, trio.lowlevel.checkpoint)()
                return await real()
            finally:
                self.counts.append((queue.name, start, trio.current_time()))

        admin.depth = depth
        return admin

    def starts(self, name):
        return [start for each, start, _ in self.counts if each == name]


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


async def test_the_figures_their_age_and_the_state(autojump_clock):
    broker, monitors = MemoryBroker(), Monitors()
    broker.fill("q", numbered(5))
    broker.fill("dead", numbered(2))
    subscription = Subscription(broker.queue("q"), answers(taking=100), policy=DEAD)
    async with open_runtime(subscription, instruments=monitors.both) as runtime:
        await trio.sleep(20)
        held, shown = runtime.ledger("q").in_flight, await monitors.json()
        assert shown["depth"] == {"ready": 5 - held, "delayed": 0, "in_flight": held, "oldest_age": None}
        expected = {"state": "consuming", "oldest_handler": 20, "dead_letters": 2, "depth_sample_age": 5}
        assert {key: shown[key] for key in expected} == expected
        expected = {
            "queue_ready": 5 - held,
            "queue_delayed": 0,
            "queue_in_flight": held,
            "queue_oldest_age_seconds": None,
            "queue_sample_age_seconds": 5,
            "dead_letters": 2,
            "dead_letters_sample_age_seconds": 5,
            "oldest_handler_seconds": 20,
        }
        assert {key: monitors.value(key) for key in expected} == expected
        runtime.pause()
        await trio.sleep(200)
        shown = await monitors.json()
        assert (shown["state"], shown["oldest_handler"], bool(shown["reason"])) == ("paused", None, True)
        assert monitors.value("state", state="paused", reason=shown["reason"]) == 1
    assert monitors.value("queue_ready") is None


@pytest.mark.parametrize(
    ("options", "starts"),
    [({}, [0, 15, 30]), ({"depth_interval": 10}, [0, 10, 20, 30]), ({"depth_interval": None}, [])],
)
async def test_two_instruments_share_the_counts(options, starts, autojump_clock):
    broker, monitors = Counted(), Monitors(**options)
    async with open_runtime(Subscription(broker.queue("q"), answers()), instruments=monitors.both):
        await trio.sleep(35)
        assert (await monitors.json())["depth"]["ready"] == (0 if starts else None)
    assert broker.starts("q") == starts


@pytest.mark.parametrize("interval", [0, -1, math.nan, "1"])
def test_a_wrong_interval_is_refused(interval):
    with pytest.raises((ValueError, TypeError), match="depth_interval must"):
        StatusApp(depth_interval=interval)


@pytest.mark.slow
async def test_slow_counts_run_one_at_a_time_and_rarely(autojump_clock):
    broker = Counted(a=partial(trio.sleep, 2), b=trio.sleep_forever, c=partial(trio.sleep, 0.01))
    subscriptions, monitors = [Subscription(broker.queue(name), answers()) for name in "abc"], Monitors()
    async with open_runtime(*subscriptions, instruments=monitors.both) as runtime:
        await trio.sleep(3600)
        assert [monitors.value("queue_ready", name) for name in "abc"] == [0, None, 0]
        assert not runtime.health().degraded
    for (_, _, end), (_, following, _) in pairwise(broker.counts):
        assert following >= end
    assert len(broker.starts("a")) <= 21
    assert len(broker.starts("b")) <= 11
    assert len(broker.starts("c")) > 200


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.2, 3, math.inf])
async def test_if_every_count_is_slow_they_take_a_tenth_of_the_time_and_each_has_its_turn(seconds, autojump_clock):
    names = [f"q{number}" for number in range(20)]
    broker = Counted(**dict.fromkeys(names, partial(trio.sleep, seconds)))
    subscriptions = [Subscription(broker.queue(name), answers()) for name in names]
    async with open_runtime(*subscriptions, instruments=[Monitors(depth_interval=1).metrics]):
        await trio.sleep(1000)
    spent = 0
    for _, start, end in broker.counts:
        spent += end - start
        assert spent <= end / 10 + 20
    assert all(broker.starts(name) for name in names)


@pytest.mark.parametrize("seconds", [3, math.inf])
async def test_one_slow_count_does_not_hide_a_backlog(seconds, autojump_clock):
    broker = Counted()
    monitors = Monitors(depth_interval=1)
    async with open_runtime(Subscription(broker.queue("q"), answers()), instruments=monitors.both) as runtime:
        runtime.pause()
        await trio.sleep(10.5)
        broker.behaviours["q"] = partial(trio.sleep, seconds)
        await trio.sleep(1)
        broker.behaviours.clear()
        await trio.sleep(3)
        broker.fill("q", numbered(500))
        await trio.sleep(4)
        assert monitors.value("queue_ready") == 500


@pytest.mark.slow
@pytest.mark.parametrize("groups", [1, 20])
async def test_a_locked_table_does_not_freeze_the_figures_of_another(groups, autojump_clock):
    names = [f"group{number}" for number in range(groups)]
    broker = Counted(**dict.fromkeys(names, trio.sleep_forever))
    locked = [broker.queue(name) for name in names]
    for queue in locked:
        queue.table_name = "locked"
    subscriptions = [Subscription(queue, answers()) for queue in (*locked, broker.queue("q"))]
    monitors = Monitors()
    async with open_runtime(*subscriptions, instruments=[monitors.metrics]):
        await trio.sleep(600)
        broker.behaviours.clear()
        await trio.sleep(600)
        assert {monitors.value("queue_ready", name) for name in names} == {0}
    assert max(later - earlier for earlier, later in pairwise([0, *broker.starts("q")])) <= 20


async def test_a_job_without_a_handler_has_the_series_of_its_queue_and_no_others(autojump_clock):
    monitors = Monitors()
    invoices = Job("invoices", int)
    app = App(MemoryBroker(), instruments=monitors.both)
    app.handle(Job("q", bytes))(answers())
    app.add(invoices)
    async with app.open():
        await app.publish_many(invoices, range(3))
        await trio.sleep(20)
        samples = [sample for family in monitors.registry.collect() for sample in family.samples]
    assert {each.name: each.value for each in samples if each.labels["subscription"] == "invoices"} == {
        "trio_settlement_queue_ready": 3,
        "trio_settlement_queue_delayed": 0,
        "trio_settlement_queue_in_flight": 0,
        "trio_settlement_queue_sample_age_seconds": 5,
        "trio_settlement_dead_letters": 0,
        "trio_settlement_dead_letters_sample_age_seconds": 5,
    }


@pytest.mark.slow
@pytest.mark.parametrize("error", [LinkRefused("no permission"), KeyError("a bug in a transport")])
async def test_a_failure_makes_one_figure_unknown_and_is_logged_once(error, autojump_clock, caplog):
    async def fail():
        raise error

    broker, monitors = Counted(), Monitors()
    async with open_runtime(
        Subscription(broker.queue("q"), answers(), policy=DEAD), instruments=monitors.both
    ) as runtime:
        await trio.sleep(1)
        assert monitors.value("dead_letters") == 0
        broker.behaviours["dead"] = fail
        await trio.sleep(3600)
        shown = await monitors.json()
        assert (monitors.value("dead_letters"), shown["dead_letters"], shown["depth"]["ready"]) == (None, None, 0)
        assert error.args[0] not in str(shown)
        assert (runtime.health().ready, runtime.health().degraded, len(broker.starts("dead")) < 25) == (
            True,
            False,
            True,
        )
        broker.behaviours.clear()
        await trio.sleep(241)
        assert monitors.value("dead_letters") == 0
    (line,) = warnings(caplog)
    assert error.args[0] in line


async def test_an_outage_makes_the_figures_unknown(autojump_clock):
    broker, monitors = MemoryBroker(), Monitors()
    async with open_runtime(Subscription(broker.queue("q"), answers()), instruments=monitors.both):
        await trio.sleep(1)
        broker.refuse_connection()
        broker.sever_connection()
        await trio.sleep(20)
        assert monitors.value("queue_ready") is None
        broker.admit_connection()
        await trio.sleep(50)
        assert monitors.value("queue_ready") == monitors.value("queue_oldest_age_seconds") == 0


async def test_a_broker_that_cannot_count_is_not_read_instead(autojump_clock, caplog):
    broker, monitors = MemoryBroker(), Monitors()
    broker.admin = QueueAdmin
    broker.fill("dead", [b"1"])
    async with open_runtime(Subscription(broker.queue("q"), answers(), policy=DEAD), instruments=monitors.both):
        await trio.sleep(100)
        shown = await monitors.json()
    assert (Depth(**shown["depth"]), shown["dead_letters"], shown["depth_sample_age"]) == (Depth(), None, None)
    assert (len(broker.ready("dead")), warnings(caplog)) == (1, [])


@pytest.mark.slow
@pytest.mark.sqlite
async def test_a_missing_table_of_a_job_without_a_handler_does_not_affect_health(tmp_path, caplog):
    monitors = Monitors()
    app = App(SqlBroker(f"sqlite:///{tmp_path}/db"), instruments=monitors.both)
    app.handle(Job("q", bytes))(answers())
    async with app.open(create=True, consume=False):
        pass
    app.add(Job("missing", bytes))
    async with app.open() as runtime:
        await until(lambda: warnings(caplog) and monitors.value("queue_ready") == 0)
        assert monitors.value("queue_ready", "missing") is None
        assert not runtime.health().degraded


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request).create()


@pytest.mark.slow
@backends("lease")
async def test_a_table(backend):
    monitors, queue = Monitors(depth_interval=0.01), backend.queue()
    subscription = Subscription(queue, answers(DeadLetter()), name="q", policy=DEAD)
    async with open_runtime(subscription, instruments=monitors.both) as runtime:
        backend.add(b"1")
        await runtime.wait_for("q", dead_lettered=1)
        runtime.pause()
        await until(lambda: not runtime.statistics()["q"].attached)
        await queue.broker.publisher(queue.table).publish(b"2", delay=0.001)  # so that it has a due time
        # An earlier count may have seen the first message, whose due time is the column's default.
        await until(
            lambda: 0 < (monitors.value("queue_oldest_age_seconds") or 0) < 600 and monitors.value("dead_letters")
        )
        assert (monitors.value("queue_ready"), monitors.value("dead_letters")) == (1, 1)
        assert monitors.value("queue_oldest_age_seconds") < 600


@pytest.mark.slow
@backends("postgres lease")
async def test_a_count_that_waits_for_a_lock_delays_nothing(backend):
    monitors, queue = Monitors(depth_interval=0.01), backend.queue()
    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    async with open_runtime(
        Subscription(queue, answers(), name="q", policy=DEAD), instruments=monitors.both
    ) as runtime:
        with backend.other_transaction() as execute:
            await trio.to_thread.run_sync(execute, "LOCK TABLE dead")
            await until(lambda: backend.run(waiting), within=100)
            await queue.broker.publisher(queue.table).publish(b"1")
            await runtime.wait_for("q", acked=1)
            assert (runtime.health().degraded, runtime.statistics()["q"].restarts) == (False, 0)


@pytest.mark.amqp
@pytest.mark.servers
@shapes(version="4.3", kind="quorum")
async def test_rabbitmq_without_permission_on_the_dead_letter_queue(rabbit, caplog):
    """Older versions count a queue for any user of its virtual host."""
    amqp, monitors, dead = pytest.importorskip("links.amqp"), Monitors(depth_interval=0.01), await rabbit.queue()
    name = await rabbit.queue({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})
    await rabbit.put_user(rabbit.user, rabbit.user, f"^({name}|amq.default)$")
    broker = amqp.AmqpBroker(rabbit.url)
    async with open_runtime(
        Subscription(broker.queue(name), answers(), name="q"), instruments=monitors.both
    ) as runtime:
        await until(lambda: any("cannot count" in each for each in warnings(caplog)))
        await broker.publisher(name).publish(b"1")
        await runtime.wait_for("q", acked=1)
        assert (monitors.value("queue_ready") is None, monitors.value("dead_letters")) == (False, None)
        assert (runtime.health().degraded, runtime.statistics()["q"].restarts, broker.connection_count) == (False, 0, 1)
