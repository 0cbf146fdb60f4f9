"""What a schedule needs from a table."""

from datetime import UTC, datetime, timedelta
from functools import partial

import attrs
import pytest
import trio

from actors import Schedule, Subscription, open_runtime
from actors.admin import check
from links.errors import LinkRefused
from links.sql import Table
from settlement import Backoff, OutgoingMessage, Policy
from tests.support.own_tables import everywhere
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow


WORK = Table.standard("work", unique_key=True)


@everywhere
async def test_a_message_is_published_ahead_once_and_never_late(site):
    broker = site.broker()
    jobs = broker.publisher(await site.create(WORK))
    async with broker.connect():
        now = await jobs.current_time()
        assert abs(now - datetime.now(UTC)) < timedelta(minutes=1)
        ahead = partial(jobs.publish_ahead, "ahead", OutgoingMessage(b"ahead"), now + timedelta(hours=1))
        assert [await ahead(), await ahead()] == [True, False]
        assert await jobs.publish_ahead("late", OutgoingMessage(b"late"), now) is False
    assert site.bodies() == [b"ahead"]


@everywhere
@pytest.mark.parametrize(
    ("table", "cause"),
    [
        (Table.standard("work"), "no writable unique_key column"),
        (attrs.evolve(WORK, retry_after=None), "no retry_after column"),
        (attrs.evolve(WORK, headers=None), "no headers column"),
        (WORK.renamed("missing"), "there is no table 'missing'"),
    ],
)
async def test_an_unsuitable_table_is_reported_by_start_up_and_by_check(site, table, cause):
    await site.create(WORK)
    publisher = site.broker().publisher(table)
    schedule = Schedule("tick", 60, publisher, b"x", {"h": b"1"})
    with pytest.raises(LinkRefused, match=cause):
        async with open_runtime(schedules=[schedule]):
            pass
    (finding,) = await check(schedule)
    assert (finding.subscription, finding.level, cause in finding.text) == ("tick", "error", True)
    assert site.bodies() == []


KINDS = {
    "standard": WORK,
    "no leases": attrs.evolve(WORK, locked_until=None),
    "groups and marks": attrs.evolve(WORK, group="queue", processed_at="done", dead_at="dead"),
}


@everywhere
@pytest.mark.parametrize(
    ("kind", "others"), [("standard", 0), ("no leases", 0), ("groups and marks", 0), ("standard", 100)]
)
async def test_an_edit_cancels_only_its_own_future_ticks_and_check_reports_a_removal(site, kind, others):
    def keys():
        return {key for (key,) in site.run("SELECT unique_key FROM work")} - {None}

    table, broker, name = await site.create(KINDS[kind]), site.broker(), "bill%_@é"
    jobs = broker.publisher(table, group="a" if table.group else None)
    old, due, removed = (
        f"{name}@2200-01-01T03:00:00+00:00",
        f"{name}@2020-01-01T03:00:00+00:00",
        "Bill%_@é@2200-01-01T03:00:00+00:00",
    )
    kept = {due, removed, f"{name}@2200-01-01", f"{name}@x@+00:00"}
    async with broker.connect():
        for key in (old, *kept):
            await jobs.publish_unique(key, b"x", delay=86_400)
        if table.group:
            kept.add(elsewhere := f"{name}@2201-01-01T03:00:00+00:00")
            await broker.publisher(table, group="b").publish_unique(elsewhere, b"x", delay=86_400)
    schedules = [Schedule(each, "0 4 29 2 *", jobs, b"x") for each in (name, *map(str, range(others)))]
    new = {each.unique_key(each.next_tick(datetime.now(UTC))) for each in schedules}
    async with open_runtime(schedules=schedules) as runtime:
        await until(lambda: keys() == kept | new)
        assert not runtime.health().degraded
    (finding,) = await check(*schedules)
    assert finding.level == "warning"
    assert f"has their name: {removed};" in finding.text


@everywhere
async def test_without_overlap_ticks_wait_for_the_earlier_one_to_finish(site, caplog):
    broker, table, release, running = site.broker(), await site.create(KINDS["groups and marks"]), trio.Event(), []

    async def handle(delivery):
        running.append(delivery)
        await release.wait()

    policy = Policy(max_attempts=5, dead_letter="dead", on_error=Backoff())
    subscription = Subscription(broker.queue(table, group="a"), handle, concurrency=4, policy=policy)
    schedule = Schedule("tick", 0.1, broker.publisher(table, group="a"), b"x", overlap=False)
    async with open_runtime(subscription, schedules=[schedule]):
        await until(lambda: running and caplog.text.count("an earlier one was unfinished") >= 2)
        assert site.bodies() == [b"x"]
        release.set()
        await until(lambda: len(running) > 1)


@everywhere
async def test_a_rate_leaves_later_rows_to_be_cancelled_or_overtaken(site):
    broker, table = site.broker(), await site.create(Table.standard("work", unique_key=True, priority=True))
    jobs, policy = broker.publisher(table), Policy(max_attempts=5, dead_letter="dead_work", on_error=Backoff())

    async def handle(_delivery):
        pass

    async with broker.connect():
        for number in range(4):
            await jobs.publish_unique(str(number), b"x")
    async with open_runtime(
        Subscription(broker.queue(table), handle, policy=policy, concurrency=16, rate=0.01)
    ) as runtime:
        await runtime.wait_for("work", acked=1, received=2, within=PATIENCE)
        assert [await jobs.cancel(key) for key in "123"] == [False, True, True]


@everywhere
async def test_a_purge_schedule_opens_its_own_broker(site):
    table = await site.create(attrs.evolve(WORK, processed_at="done"))
    site.run("INSERT INTO work (body) VALUES (?), (?)", b"finished", b"waiting")
    site.run("UPDATE work SET done = due WHERE id = 1")
    async with open_runtime(schedules=[Schedule("purge", 0.02, partial(site.broker().purge, table, older_than=0))]):
        await until(lambda: site.bodies() == [b"waiting"])
