"""A subscription makes progress, or says why it does not."""

import re

import pytest
import trio

from actors import App, BatchSubscription, Job, Subscription, connected, open_runtime
from links.memory import MemoryBroker
from settlement import Policy, Retry
from tests.actors.doubles import answers, numbered

POLICY = Policy(max_attempts=1, dead_letter="dead")
HOUR = 3600


def operations(runtime):
    return [problem.operation for problem in runtime.health().problems]


async def add_suspects(broker, *bodies, queue="q"):
    """Add messages whose only attempt ended in a crash."""
    broker.fill("crashed", bodies)
    async with broker.connect(), broker.queue("crashed").attach("crashed", lambda *_: None, 1) as link:
        await link.receive(len(bodies))
        broker.sever("crashed")
    store = broker.store(queue)
    store.fresh += [message for _, message in sorted(broker.store("crashed").returned, key=lambda each: each[0])]
    broker.store("crashed").returned.clear()
    broker.log.clear()  # the move is not in it
    store.wake()


@pytest.fixture
def broker():
    broker = MemoryBroker()
    yield broker
    broker.log.clear()


# --- stuck subscriptions


@pytest.mark.parametrize("size", [None, 2])
@pytest.mark.parametrize("trickle", [False, True])
async def test_handlers_that_all_hang_are_reported_until_one_returns(broker, size, trickle, caplog, autojump_clock):
    release = trio.Event()

    async def hang(_):
        await release.wait()

    source, options = broker.queue("q", limit=100), {"concurrency": 2, "stuck_after": 100}
    subscription = (
        Subscription(source, hang, **options) if size is None else BatchSubscription(source, hang, size=2, **options)
    )
    async with open_runtime(subscription) as runtime:
        await trio.sleep(HOUR)
        assert runtime.statistics()["q"].oldest_handler is None
        broker.fill("q", numbered(4))
        for seconds in range(0, 120, 15):
            assert operations(runtime) == ([] if seconds < 100 else ["progress"])
            await trio.sleep(15)
            broker.fill("q", [b"more"] * trickle)
        assert runtime.statistics()["q"].oldest_handler == 120
        assert runtime.health().ready
        runtime.pause()
        await trio.sleep(60)
        assert operations(runtime) == ["progress"]
        release.set()
        with trio.fail_after(1):
            await runtime.wait_until(lambda: not runtime.health().degraded)
    assert len(re.findall("q is degraded: progress: .*within=", caplog.text)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("shape", [{}, {"size": 1}], ids=str)
@pytest.mark.parametrize("concurrency", [1, 8])
async def test_each_long_call_is_logged_once(broker, shape, concurrency, caplog, autojump_clock):
    app = App(broker)
    job = Job("emails", int)
    long_calls = []

    @app.handle(job, concurrency=concurrency, stuck_after=100, **shape)
    async def send(argument):
        delivery = argument[0] if shape else argument
        if delivery.message > 100:
            long_calls.append(("emails", delivery.id))
        await trio.sleep(delivery.message)

    async with app.open() as runtime:
        await app.publish_many(job, [99, HOUR, 1, 111, 99])
        await runtime.wait_for("emails", acked=5)
    records = [each for each in caplog.records if "still running after 100 s" in each.message]
    assert sorted((each.subscription, each.delivery_id) for each in records) == sorted(long_calls)
    assert all(f"emails: the handler for delivery {each.delivery_id} " in each.message for each in records)


async def test_a_settlement_that_hangs_is_reported(broker, autojump_clock):
    broker.slow_settlements("q", HOUR)
    broker.fill("q", numbered(9))
    async with open_runtime(Subscription(broker.queue("q"), answers(), concurrency=2)) as runtime:
        await trio.sleep(331)
        assert "their settlement" in str(*runtime.health().problems)


@pytest.mark.parametrize(
    ("options", "taking", "count"),
    [
        pytest.param({"concurrency": 2}, HOUR, 1, id="a handler is free"),
        pytest.param({}, 299, 9, id="slow but steady"),
        pytest.param({"rate": 0.001}, 0, 9, id="a low rate"),
        pytest.param({"stuck_after": None}, HOUR, 9, id="turned off"),
        pytest.param({"name": "paused", "concurrency": 2}, HOUR, 1, id="paused"),
    ],
)
async def test_a_subscription_that_works_as_told_is_not_stuck(
    broker, *, options, taking, count, caplog, autojump_clock
):
    broker.fill("q", numbered(count))
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=taking), **options)) as runtime:
        await trio.sleep(1)
        if "name" in options:
            runtime.pause()
        await trio.sleep(HOUR - 10)
    assert "degraded" not in caplog.text


@pytest.mark.parametrize("value", [0, -1, "60"])
def test_an_invalid_threshold_is_refused(broker, value):
    with pytest.raises((TypeError, ValueError), match="stuck_after"):
        Subscription(broker.queue("q"), answers(), stuck_after=value)


# --- a blocked event loop


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "calls", "warns"), [(12, 1, True), (3, 4, True), (9, 1, False)])
@pytest.mark.parametrize("in_child_task", [False, True])
async def test_the_subscription_that_blocks_the_loop_is_named(
    broker, *, seconds, calls, warns, in_child_task, caplog, autojump_clock
):
    async def block():
        autojump_clock.jump(seconds)

    async def handler(delivery):
        if not in_child_task:
            await block()
            return
        async with trio.open_nursery() as nursery:
            for _ in range(calls if delivery.body == b"0" else 0):
                nursery.start_soon(block)

    async with open_runtime(
        Subscription(broker.queue("leased", lease=30), answers(taking=60)),
        Subscription(broker.queue("blocking"), handler, concurrency=4),
    ):
        for _ in range(3):
            broker.fill("leased", [b"x"])
            await trio.sleep(0.1)
            broker.fill("blocking", numbered(calls))
            await trio.sleep(100)
    causes = re.findall(r"the event loop was blocked for at least [\d.]+ s (.*?)\. The leases of leased", caplog.text)
    expected = ["while these subscriptions were busy: leased, blocking", "by a handler or decoder of blocking"]
    assert causes == expected * warns


# --- crash isolation beside other work


@pytest.mark.slow
@pytest.mark.parametrize("lease", [None, 30])
@pytest.mark.parametrize("suspects", [1, 3])
async def test_a_suspect_stops_only_the_worker_that_has_it(broker, lease, suspects, autojump_clock):
    running, calls, beside_suspect = {name: [] for name in "abc"}, set(), []

    def subscription(name):
        async def handler(delivery):
            if delivery.attempt > 1:
                beside_suspect.append((running[name].copy(), runtimes[name].ledger("q").in_flight))
            running[name].append(delivery.body)
            first = name not in calls
            calls.add(name)
            await trio.sleep(HOUR if first else 1)
            running[name].remove(delivery.body)

        return Subscription(broker.queue("q", lease=lease), handler, policy=POLICY, concurrency=4)

    async with (
        open_runtime(subscription("a")) as a,
        open_runtime(subscription("b")) as b,
        open_runtime(subscription("c")) as c,
    ):
        runtimes = {"a": a, "b": b, "c": c}
        broker.fill("q", numbered(24))  # each fills its 8 slots, and the first job of each is long
        await trio.sleep(60)
        await add_suspects(broker, *[b"suspect"] * suspects)
        await trio.sleep(60)
        broker.fill("q", numbered(20))
        await trio.sleep(60)
        assert sum(each.ledger("q").acked for each in runtimes.values()) == 21 + 20
        assert sorted(map(operations, runtimes.values())) == [[], [], ["crash isolation"]]
        with trio.fail_after(HOUR):
            await broker.until_empty("q")
        assert not any(map(operations, runtimes.values()))
    assert beside_suspect == [([], 1)] * suspects
    assert broker.ready("dead") == []


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True], ids=["in a session of its own", "kept"])
@pytest.mark.parametrize("comes", [0, 8], ids=["before the other starts", "while the other runs"])
async def test_a_suspect_is_not_kept_beside_that_of_another_subscription(broker, is_busy, comes, autojump_clock):
    held = []

    async def may_crash(delivery):
        for _ in range(3 if delivery.attempt == 1 else 30):
            if delivery.attempt > 1:
                held.append(broker.unsettled("q"))
            await trio.sleep(0.99)

    bystander = Subscription(broker.queue("q"), answers(taking=100), policy=POLICY, concurrency=2)
    other = Subscription(broker.queue("other"), may_crash, policy=POLICY, concurrency=2)
    broker.fill("q", [b"long"])
    async with open_runtime(bystander, other) as runtime, trio.open_nursery() as nursery:

        async def add_bystander():
            await trio.sleep(comes + 0.1)
            await add_suspects(broker, b"healthy")

        nursery.start_soon(add_bystander)
        broker.fill("other", [b"short"] * is_busy)
        await trio.sleep(2)
        await add_suspects(broker, b"fatal", queue="other")
        await trio.sleep(60)
        assert held == [1] * 30
        assert operations(runtime) == ["crash isolation"]
        await runtime.wait_for("q", acked=2, within=HOUR)
        assert operations(runtime) == []


@pytest.mark.slow
@pytest.mark.parametrize("end", ["pause", "drain"])
@pytest.mark.parametrize("when", [0.5, 5, 19.5])
async def test_a_suspect_that_waits_is_released_uncounted(broker, end, when, autojump_clock):
    broker.fill("q", [b"long"])
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=20), policy=POLICY, concurrency=2)) as first:
        await trio.sleep(0.1)
        await add_suspects(broker, b"suspect")
        await trio.sleep(when)
        getattr(first, end)()
        await trio.sleep(60)
        assert broker.unsettled("q") == 0
    async with open_runtime(Subscription(broker.queue("q"), answers(), policy=POLICY)):
        await broker.until_empty("q")
    assert broker.ready("dead") == []


@pytest.mark.parametrize("outcome", [None, Retry()])
async def test_a_suspect_that_was_kept_waits_for_no_batch_and_no_dead_letter(broker, outcome, autojump_clock):
    async def handler(batch):
        return outcome if batch[0].body == b"suspect" else None

    broker.fill("q", numbered(3))
    await add_suspects(broker, b"suspect")
    broker.close("dead")
    subscription = BatchSubscription(broker.queue("q"), handler, size=3, wait=HOUR, policy=POLICY, concurrency=2)
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("q", acked=3, within=60)


async def test_isolation_does_not_start_an_ordinary_long_job_with_room_for_one(broker, autojump_clock):
    await add_suspects(broker, b"suspect")
    broker.fill("q", [b"long", *numbered(20)])

    async def handler(delivery):
        await trio.sleep(HOUR if delivery.body == b"long" else 1)

    async with open_runtime(Subscription(broker.queue("q"), handler, policy=POLICY, concurrency=4)) as runtime:
        await runtime.wait_for("q", acked=21, within=60)


@pytest.mark.parametrize("size", [None, 3])
@pytest.mark.parametrize("lease", [None, 30])
async def test_drains_alone_never_dead_letter_a_message(broker, size, lease, autojump_clock):
    attempts, policy = [], Policy(max_attempts=2, dead_letter="dead")

    async def handler(argument):
        attempts.append((argument if size is None else argument[0]).attempt)
        await trio.sleep(60)

    source = broker.queue("q", lease=lease)
    broker.fill("q", [b"x"])
    for _ in range(5):
        async with open_runtime(
            Subscription(source, handler, policy=policy)
            if size is None
            else BatchSubscription(source, handler, size=size, policy=policy)
        ):
            await trio.sleep(1)
    assert (attempts, broker.ready("dead")) == ([1] * 5, [])


# --- batches


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [1, 16])
async def test_idle_handlers_do_not_shrink_batches(broker, concurrency, autojump_clock):
    sizes = []

    async def store(batch):
        sizes.append(len(batch))

    async with open_runtime(BatchSubscription(broker.queue("q"), store, size=50, wait=1, concurrency=concurrency)):
        for body in numbered(160):
            await broker.publisher("q").publish(body)
            await trio.sleep(0.01)
        await broker.until_empty("q")
    assert sizes == [50, 50, 50, 10]


@pytest.mark.parametrize("why", ["isolation", "limit"])
async def test_a_batch_that_cannot_grow_does_not_wait(broker, why, autojump_clock):
    if why == "isolation":
        await add_suspects(broker, *numbered(20))
    else:
        broker.fill("q", numbered(20))
    source = broker.queue("q", limit=5 if why == "limit" else None)
    async with connected(broker), open_runtime(BatchSubscription(source, answers(), size=20, wait=60, policy=POLICY)):
        with trio.fail_after(59):
            await broker.until_empty("q")
    assert broker.ready("dead") == []


async def test_a_batch_that_is_filling_does_not_start_during_a_pause(broker, autojump_clock):
    broker.fill("q", numbered(2))
    async with open_runtime(BatchSubscription(broker.queue("q"), answers(), size=5, wait=10)) as runtime:
        await trio.sleep(1)
        runtime.pause()
        await trio.sleep(60)
        assert (runtime.ledger("q").acked, len(broker.ready("q"))) == (0, 2)
