"""A closing job starts once its set has no member and never before, in memory and on every database.

To show that a closing job waits, a test makes it run now, and waits until the worker has parked it again.
"""

import asyncio
from collections import Counter
from functools import partial

import anyio
import pytest
import trio

from actors import App, Job, Limit
from actors.admin import Filter, SetProgress
from links.amqp import EmbeddedBroker
from links.errors import PublishNotAccepted
from links.pubsub import EmbeddedPubSub
from links.sql import SqlBroker, replace
from settlement import Breaker, DeadLetter, Drop, Retry, RetryAfter
from tests.promises.test_scenarios import TRANSPORTS
from tests.support.broker_urls import broker_at
from tests.support.sql_databases import DATABASES
from tests.support.waiting import PATIENCE, UNTIL_FULL, until

pytestmark = pytest.mark.slow

HOUR = 3600
PART = Job("part", str, member=True)
CLOSE = Job("finish", str, closing=True)
INNER = Job("inner_set", str, closing=True, member=True)
ENDED = SetProgress(waiting=0, failed=0)
ONE_FAILED = SetProgress(waiting=0, failed=1)

with_sets = pytest.mark.parametrize(
    "transport", [pytest.param(name, marks=TRANSPORTS[name]) for name in ("memory", *DATABASES)]
)


@pytest.fixture
def broker(server, monkeypatch):
    """The transport's broker. On a database, it polls and sweeps often."""
    monkeypatch.setattr("actors.sets.SPACING", 0.01)
    monkeypatch.setattr("actors.sets.pause_after_sweep", lambda _: 0.05)
    return server.broker() if server.url is None else SqlBroker(server.url, poll_interval=0.05)


@pytest.fixture
def app(broker):
    return App(broker, grace=0)


def closing(app, *jobs, **options):
    """Handle closing jobs. Return a list that gets the name and the progress of the set at each call."""
    closed = []

    async def close(delivery):
        closed.append((delivery.after, await app.job_set(delivery.after).progress()))

    for job in jobs:
        app.handle(job, **options)(close)
    return closed


async def is_parked_again(app, runtime, job=CLOSE):
    """Make every parked message of a job run now, and wait until the worker has parked as many again."""
    before = runtime.ledger(job.name).delayed
    report = await app.jobs(job).run_now(Filter())
    assert report.done
    await runtime.wait_for(job.name, delayed=before + report.done, within=PATIENCE)


async def until_empty(server, *jobs):
    await until(lambda: not any(server.count(job.name) for job in jobs))


ENDINGS = {
    "acked": ([None], ENDED),
    "dropped": ([Drop()], ENDED),
    "retried": ([Retry(), None], ENDED),
    "delayed": ([RetryAfter(0.01), None], ENDED),
    "throttled": ([RetryAfter(0.01, counted=False), None], ENDED),
    "given up": ([DeadLetter()], ONE_FAILED),
    "out of attempts": ([Retry(), Retry()], ONE_FAILED),
    "undecodable": ([], ONE_FAILED),
    "deleted": ([], ENDED),
}
"""For the only member of each set, the outcomes of its calls and the progress that the closing job sees."""


@with_sets
async def test_a_set_waits_for_its_last_member_and_closes_once_however_that_ends(app, broker, server):
    closed = closing(app, CLOSE)
    calls = Counter()
    early = []

    @app.handle(PART, max_attempts=2)
    async def part(delivery):
        early.extend(name for name, _ in closed if name == delivery.member_of)
        outcomes, _ = ENDINGS[delivery.member_of]
        calls[delivery.member_of] += 1
        return outcomes[calls[delivery.member_of] - 1]

    other_release = App(broker)
    async with app.open(create=True) as runtime, other_release.open(consume=False):
        for name in ENDINGS:
            if name == "undecodable":
                await other_release.publish(Job("part", int, member=True), 7, member_of=name, delay=HOUR)
            else:
                await app.publish(PART, name, member_of=name, delay=HOUR)
            await app.publish(CLOSE, "", after=name)
        await app.publish(PART, "deleted, and of no set", delay=HOUR)
        await is_parked_again(app, runtime)
        assert closed == []
        assert await app.job_set("acked").progress() == SetProgress(waiting=1, failed=0)

        await app.publish(CLOSE, "", after="empty")
        await app.jobs(PART).delete(Filter(contains=b"deleted"))
        await app.jobs(PART).run_now(Filter())
        await until_empty(server, PART, CLOSE)

    assert early == []
    assert calls == {name: len(outcomes) for name, (outcomes, _) in ENDINGS.items() if outcomes}
    assert Counter(closed) == Counter([("empty", ENDED), *((name, seen) for name, (_, seen) in ENDINGS.items())])


@with_sets
async def test_a_member_that_is_replayed_before_the_closing_job_starts_is_waited_for(app, server):
    closed = closing(app, CLOSE)
    sets = []

    @app.handle(PART)
    async def part(delivery):
        sets.append(delivery.member_of)
        return {1: DeadLetter(), 2: RetryAfter(HOUR), 3: None}[len(sets)]

    async with app.open(create=True) as runtime:
        runtime.pause(CLOSE.name)
        await app.publish(PART, "", member_of="album")
        await app.publish(CLOSE, "", after="album")
        await runtime.wait_for(PART.name, dead_lettered=1, within=PATIENCE)
        assert await app.job_set("album").progress() == ONE_FAILED
        await until(lambda: app.jobs(CLOSE).list(Filter(state="ready")))

        await app.dead_letters(PART).replay()
        await runtime.wait_for(PART.name, delayed=1, within=PATIENCE)
        runtime.resume(CLOSE.name)
        await runtime.wait_for(CLOSE.name, delayed=1, within=PATIENCE)
        assert closed == []
        assert await app.job_set("album").progress() == SetProgress(waiting=1, failed=0)

        await app.jobs(PART).run_now(Filter())
        await until_empty(server, CLOSE)

    assert sets == ["album"] * 3
    assert closed == [("album", ENDED)]


@with_sets
async def test_a_replayed_closing_job_returns_to_both_its_sets(app, server):
    calls = []
    app.add(PART)

    @app.handle(INNER)
    async def close(delivery):
        calls.append((delivery.after, delivery.member_of))
        return DeadLetter() if len(calls) == 1 else None

    async with app.open(create=True) as runtime:
        await app.publish(INNER, "", after="album", member_of="library")
        await runtime.wait_for(INNER.name, dead_lettered=1, within=PATIENCE)
        assert await app.job_set("library").progress() == ONE_FAILED

        await app.publish(PART, "", member_of="album")
        await app.dead_letters(INNER).replay()
        await until_parked(app, INNER)
        assert len(calls) == 1
        assert await app.job_set("library").progress() == SetProgress(waiting=1, failed=0)

        await app.jobs(PART).delete(Filter())
        await until_empty(server, INNER)

    assert calls == [("album", "library")] * 2


async def until_parked(app, job):
    """Wait until a job has a message that is neither ready nor running."""
    await until(lambda: app.jobs(job).list(Filter(where=lambda each: each.state not in ("ready", "running"))))


@with_sets
async def test_a_set_has_one_closing_job_at_a_time(app, server):
    app.add(PART, INNER)
    messages = []

    @app.handle(CLOSE)
    async def close(delivery):
        messages.append(delivery.message)
        return DeadLetter() if delivery.message == "failing" else None

    async with app.open(create=True) as runtime:
        await app.publish(CLOSE, "failing", after="album")
        await runtime.wait_for(CLOSE.name, dead_lettered=1, within=PATIENCE)
        await app.publish(PART, "", member_of="album")
        await app.publish(CLOSE, "first", after="album")

        for job in (CLOSE, INNER):
            with pytest.raises(PublishNotAccepted, match="set 'album' already has a closing job in 'finish'"):
                await app.publish(job, "second", after="album")
        report = await app.dead_letters(CLOSE).replay()
        assert (report.done, report.failed, server.dead_letters(CLOSE)) == (0, 1, 1)

        await app.jobs(PART).delete(Filter())
        await until_empty(server, CLOSE, INNER)

    assert messages == ["failing", "first"]


async def publish_tree(app, name, depth, parent=None):
    """Publish a set that has one member of its own, and `depth` sets nested below it. The innermost comes first."""
    if depth:
        await publish_tree(app, f"{name}+", depth - 1, name)
    await app.publish(PART, name, member_of=name)
    await app.publish(CLOSE if parent is None else INNER, "", after=name, member_of=parent)


@with_sets
async def test_nested_sets_close_from_the_inside(app, server):
    closed = closing(app, CLOSE, INNER)

    @app.handle(PART)
    async def part(delivery):
        if delivery.message != "a++":
            return None
        return RetryAfter(HOUR) if delivery.attempt == 1 else DeadLetter()

    async with app.open(create=True) as runtime:
        await publish_tree(app, "a", 2)
        await runtime.wait_for(PART.name, acked=2, delayed=1, within=PATIENCE)
        await is_parked_again(app, runtime, CLOSE)
        await is_parked_again(app, runtime, INNER)
        assert closed == []
        assert await app.job_set("a").progress() == SetProgress(waiting=1, failed=0)

        await app.jobs(PART).run_now(Filter())
        await until_empty(server, CLOSE)

    assert closed == [("a++", ONE_FAILED), ("a+", ENDED), ("a", ENDED)]


@with_sets
async def test_cancelling_deletes_running_and_nested_members_and_nothing_else(app, server):
    closed = closing(app, CLOSE, INNER)
    running = set()

    @app.handle(PART, concurrency=4)
    async def part(delivery):
        if delivery.message == "failing":
            return DeadLetter()
        running.add(delivery.message)
        try:
            await trio.sleep_forever()
        finally:
            running.discard(delivery.message)

    async with app.open(create=True) as runtime:
        await app.publish(PART, "failing", member_of="a")
        await app.publish(PART, "delayed", member_of="a+", delay=HOUR)
        await publish_tree(app, "a", 2)
        await publish_tree(app, "b", 0)
        await until(lambda: len(running) == 4 and runtime.ledger(PART.name).dead_lettered)

        assert await app.job_set("a").cancel() == 7
        assert [server.count(job.name) for job in (PART, INNER, CLOSE)] == [1, 0, 1]
        assert await app.job_set("a").progress() == ONE_FAILED
        assert await app.job_set("a").cancel() == 0
        await until(lambda: running == {"b"})

    assert closed == []


@with_sets
async def test_cancelling_a_set_costs_the_rest_of_a_batch_no_attempt(app, server):
    attempts = []

    @app.handle(PART, size=2, wait=UNTIL_FULL, concurrency=1)
    async def parts(batch):
        attempts.extend(each.attempt for each in batch if each.member_of == "kept")
        if any(each.member_of == "cancelled" for each in batch):
            await trio.sleep_forever()

    async with app.open(create=True):
        await app.publish(PART, "", member_of="kept")
        await app.publish(PART, "", member_of="cancelled")
        await until(lambda: attempts)
        await app.job_set("cancelled").cancel()
        await app.publish(PART, "fills the next batch", member_of="other")
        await until_empty(server, PART)

    assert attempts == [1, 1]


@with_sets
async def test_cancelling_an_inner_set_ends_its_part_in_the_outer_one(app, server):
    closed = closing(app, CLOSE, INNER)
    app.add(PART)

    async with app.open(create=True):
        await app.publish(PART, "", member_of="album")
        await app.publish(INNER, "", after="album", member_of="library")
        await app.publish(CLOSE, "", after="library")
        assert await app.job_set("album").cancel() == 2
        await until_empty(server, CLOSE)

    assert closed == [("library", ENDED)]


@with_sets
@pytest.mark.parametrize("options", [{}, {"size": 2}], ids=["single", "batch"])
async def test_parking_is_no_call_of_the_handler(app, server, options, caplog):
    app.add(PART)
    seen_by_middleware = []
    attempts = []

    async def middleware(call_next, argument):
        seen_by_middleware.append(argument)
        return await call_next(argument)

    breaker = Breaker(Exception, after=1, wait=HOUR, max_wait=HOUR)

    @app.handle(CLOSE, max_attempts=1, within=PATIENCE, middleware=[middleware], breaker=breaker, **options)
    async def close(argument):
        attempts.extend(each.attempt for each in (argument if options else [argument]))

    async with app.open(create=True, log_jobs=True) as runtime:
        await app.publish(PART, "", member_of="album")
        await app.publish(CLOSE, "", after="album")
        for _ in range(3):
            await is_parked_again(app, runtime)
        assert runtime.statistics()[CLOSE.name].breaker == "closed"
        assert not runtime.health().degraded
        assert [each.failure for each in await app.jobs(CLOSE).list()] == [None]

        await app.jobs(PART).delete(Filter())
        await runtime.wait_for(CLOSE.name, acked=1, within=PATIENCE)

    assert attempts == [1]
    assert len(seen_by_middleware) == 1
    assert [each.outcome for each in caplog.records if each.name == "trio_settlement.jobs"] == ["acked"]
    assert server.dead_letters(CLOSE) == 0


@with_sets
async def test_a_breaker_has_one_probe_although_closing_jobs_check_their_sets_first(app, server):
    breaker = Breaker(OSError, after=1, wait=0.2)
    phases_at_start = []

    async def close(delivery):
        phases_at_start.append(runtime.statistics()[CLOSE.name].breaker)
        if len(phases_at_start) == 1:
            raise OSError("the service is down")
        for _ in range(5):  # This outlasts any check that began beside this call's own.
            await app.job_set(delivery.after).progress()

    app.add(PART)
    app.handle(CLOSE, breaker=breaker, concurrency=2)(close)
    app.handle(INNER, breaker=breaker, concurrency=2)(close)
    async with app.open(create=True) as runtime:
        await app.publish(CLOSE, "", after="first")
        await until(lambda: phases_at_start)
        await app.publish(CLOSE, "", after="second")
        await app.publish(INNER, "", after="third")
        await until_empty(server, CLOSE, INNER)

    assert phases_at_start.count("probing") == 1


@pytest.mark.parametrize("transport", [pytest.param("memory", marks=TRANSPORTS["memory"])])
async def test_a_slow_check_of_the_set_does_not_count_towards_within(app, monkeypatch, autojump_clock):
    closed = closing(app, CLOSE, within=1, max_attempts=1)
    store = app.job_set("album")._store
    may_close = store.may_close

    async def slowly(*arguments):
        await trio.sleep(5)
        return await may_close(*arguments)

    monkeypatch.setattr(store, "may_close", slowly)
    async with app.open() as runtime:
        await app.publish(CLOSE, "", after="album")
        await runtime.wait_for(CLOSE.name, acked=1, within=PATIENCE)

    assert closed == [("album", ENDED)]


@with_sets
async def test_a_batch_of_closing_jobs_has_only_those_whose_sets_have_ended(app):
    app.add(PART)
    batches = []

    @app.handle(CLOSE, size=2, wait=UNTIL_FULL)
    async def close(deliveries):
        batches.append(sorted(each.after for each in deliveries))

    async with app.open(create=True) as runtime:
        await app.publish(PART, "", member_of="open")
        await app.publish(CLOSE, "", after="open")
        await app.jobs(CLOSE).run_now(Filter())
        await app.publish(CLOSE, "", after="first")
        await runtime.wait_for(CLOSE.name, delayed=2, within=PATIENCE)
        await app.publish(CLOSE, "", after="second")
        await until(lambda: batches)

    assert batches == [["first", "second"]]


def of_kind(kind, loop, function):
    """Return a handler of this kind that awaits a function with each delivery, and the options that it needs."""

    def in_thread(delivery):
        if loop == "trio":
            return trio.from_thread.run(function, delivery)
        return asyncio.run(function(delivery))

    async def in_batches(deliveries):
        return [await function(each) for each in deliveries]

    return {"async": (function, {}), "def": (in_thread, {}), "batch": (in_batches, {"size": 3, "wait": 0.01})}[kind]


@with_sets
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
@pytest.mark.parametrize("kind", ["async", "def", "batch"])
def test_handlers_of_every_kind_add_members_and_read_the_progress(broker, loop, kind):
    app = App(broker, loop=loop)
    handled = []
    closed = []

    async def part(delivery):
        if len(delivery.message) < 2:
            await app.publish_many(PART, [delivery.message + each for each in "ab"], member_of=delivery.member_of)
        handled.append(delivery.message)
        return DeadLetter() if delivery.message == "ab" else None

    async def close(delivery):
        closed.append((sorted(handled), await app.job_set(delivery.after).progress()))

    for job, function in {PART: part, CLOSE: close}.items():
        handler, options = of_kind(kind, loop, function)
        app.handle(job, concurrency=2, **options)(handler)

    async def main():
        async with app.open(create=True):
            await app.publish(PART, "", member_of="album")
            await app.publish(CLOSE, "", after="album")
            with anyio.fail_after(PATIENCE):
                while not closed:  # noqa: ASYNC110 -- a thread may add to it
                    await anyio.sleep(0.01)

    if loop == "trio":
        trio.run(main)
    else:
        asyncio.run(main())

    assert closed == [(["", "a", "aa", "ab", "b", "ba", "bb"], ONE_FAILED)]


@with_sets
async def test_members_and_closing_jobs_keep_their_keys_priorities_and_limits(app, server):
    is_database = server.url is not None  # In memory, no job can be `ordered`.
    ordered = Job("in_order", int, member=True, ordered=is_database)
    fair = Job("in_turn", int, member=True, fair=True)
    urgent = Job("urgent", int, member=True, priority=True, unique_key=True)
    fair_close = Job("close_in_turn", str, closing=True, fair=True, member=True)
    urgent_close = Job("close_urgently", str, closing=True, priority=True)
    tenant = Limit("tenant", concurrency=1, per_key=True)
    vendor = Limit("vendor", concurrency=1)
    seen = {job.name: [] for job in (ordered, fair, urgent, fair_close, urgent_close)}
    members_at_closing = []

    async def record(delivery):
        seen[delivery.source].append(delivery.message)
        if delivery.after is not None:
            members_at_closing.append(sum(len(seen[job.name]) for job in (ordered, fair, urgent)))

    app.handle(ordered, concurrency=3 if is_database else 1)(record)
    app.handle(fair, concurrency=3, limited_by=[tenant, vendor])(record)
    app.handle(urgent)(record)
    app.handle(fair_close, limited_by=[Limit("closing", concurrency=1, per_key=True), vendor])(record)
    app.handle(urgent_close)(record)

    async with app.open(create=True, consume=False):
        await app.publish_many(ordered, range(3), key=lambda _: "key", member_of="album")
        await app.publish_many(fair, range(3), key=lambda _: "key", member_of="album")
        for number in range(3):
            await app.publish(urgent, number, priority=-number, unique_key=str(number), member_of="album")
        await app.publish(fair_close, "album", after="album", key="key", member_of="library")
        await app.publish(urgent_close, "library", after="library", priority=-1)

    async with app.open():
        await until_empty(server, urgent_close)

    assert seen[ordered.name] == [0, 1, 2]
    assert sorted(seen[fair.name]) == [0, 1, 2]
    assert seen[urgent.name] == [2, 1, 0]
    assert (seen[fair_close.name], seen[urgent_close.name]) == (["album"], ["library"])
    assert members_at_closing == [9, 9]


@with_sets
@pytest.mark.parametrize("option", ["fair", "priority"])
async def test_a_parked_job_holds_up_no_other_of_its_key_priority_or_limit(app, option):
    job = Job("finish", str, closing=True, **{option: True})
    limit = Limit("vendor", concurrency=1, per_key=option == "fair")
    closed = closing(app, job, limited_by=limit)
    app.add(PART)
    first, later = ({"key": "key"}, {"key": "key"}) if option == "fair" else ({"priority": -1}, {"priority": 1})

    async with app.open(create=True) as runtime:
        await app.publish(PART, "", member_of="open")
        await app.publish(job, "", after="open", **first)
        await is_parked_again(app, runtime, job)
        await app.publish(job, "", after="ended", **later)
        await until(lambda: closed)

    assert closed == [("ended", ENDED)]


@with_sets
@pytest.mark.parametrize("is_running", [False, True], ids=["waiting", "running"])
@pytest.mark.parametrize("ordered", [False, True], ids=["unordered", "ordered"])
async def test_a_member_that_is_replaced_stays_in_its_set(app, broker, server, ordered, is_running):
    is_database = server.url is not None  # In memory, no job can be `ordered`.
    keyed = Job("keyed", str, member=True, unique_key=True, ordered=ordered and is_database)
    publisher = broker.job_queue(keyed.name, None, **keyed.options).publisher
    closed = closing(app, CLOSE)
    calls = []
    replaced = trio.Event()

    @app.handle(keyed, concurrency=4)
    async def handle(delivery):
        calls.append((delivery.message, delivery.member_of))
        await replaced.wait()

    names = [f"album {number} 🙂" for number in range(4)]
    async with app.open(create=True) as runtime:
        for name in names:
            await app.publish(keyed, "old", unique_key=name, key=name, member_of=name, delay=0 if is_running else HOUR)
            await app.publish(CLOSE, "", after=name)
        running = len(names) if is_running else 0
        await until(lambda: len(calls) == running)
        async with trio.open_nursery() as nursery:
            for name in names[:3]:  # Concurrent calls share their statements.
                options = {"key": name, "delay": HOUR, "keep_due": name == names[2]}
                nursery.start_soon(partial(publisher.replace, name, keyed.encode("new"), **options))
        if is_database:
            async with broker.transaction() as connection:
                await replace(connection, keyed, names[3], "new", key=names[3], delay=HOUR)
        else:
            await publisher.replace(names[3], keyed.encode("new"), delay=HOUR)
        replaced.set()
        await runtime.wait_for("keyed", acked=running, within=PATIENCE)
        await is_parked_again(app, runtime)
        assert closed == []

        assert await publisher.cancel(names[0])
        await app.jobs(keyed).run_now(Filter())
        await until_empty(server, CLOSE)

    assert sorted(calls[running:]) == [("new", name) for name in names[1:]]
    assert Counter(closed) == Counter((name, ENDED) for name in names)


@with_sets
async def test_a_member_is_skipped_only_for_a_job_of_its_own_set(app, server):
    keyed = Job("keyed", str, member=True, unique_key=True)
    app.add(keyed)
    results = {}

    async def publish(unique_key, name):
        try:
            results[unique_key, name] = await app.publish(keyed, "", unique_key=unique_key, member_of=name)
        except PublishNotAccepted as error:
            results[unique_key, name] = "refused" if repr(name) in str(error) else error

    async with app.open(create=True, consume=False):
        await app.publish(keyed, "", unique_key="outside")
        await app.publish(keyed, "", unique_key="inside", member_of="album")
        async with trio.open_nursery() as nursery:  # Concurrent calls share their statements.
            for unique_key in ("free", "outside", "inside"):
                for name in ("album", "Album"):
                    nursery.start_soon(publish, unique_key, name)
        assert not await app.publish(keyed, "", unique_key="inside")

    assert {results.pop(("free", "album")), results.pop(("free", "Album"))} == {True, "refused"}
    assert results.pop(("inside", "album")) is False
    assert [*results.values()] == ["refused"] * 3
    assert server.count("keyed") == 3


@pytest.mark.parametrize(
    "transport", [pytest.param("amqp", marks=pytest.mark.amqp), pytest.param("pubsub", marks=pytest.mark.pubsub)]
)
async def test_a_broker_refuses_sets(transport):
    embedded = EmbeddedBroker() if transport == "amqp" else EmbeddedPubSub()

    async with embedded.serve() as address:
        app = App(broker_at(address if transport == "amqp" else f"pubsub://{address}"))
        for job, option in {PART: "member", CLOSE: "closing"}.items():
            with pytest.raises(ValueError, match=f"job '{job.name}' uses {option}, which .* does not support"):
                app.add(job)
        with pytest.raises(ValueError, match="has no job sets"):
            app.job_set("album")
