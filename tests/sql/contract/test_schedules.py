"""What a schedule needs from a table."""

from datetime import UTC, datetime, timedelta
from functools import partial

import attrs
import pytest
import trio

from actors import Schedule, open_runtime
from actors.admin import check
from links.errors import LinkRefused
from links.sql import Table
from settlement import OutgoingMessage
from tests.support.own_tables import everywhere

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
        (attrs.evolve(WORK, name="fifo", group="queue", priority="priority", fifo=True), "could hold up its group"),
        (WORK.renamed("missing"), "there is no table 'missing'"),
    ],
)
async def test_an_unsuitable_table_is_reported_by_start_up_and_by_check(site, table, cause):
    await site.create(WORK)
    publisher = (
        site.broker().publisher(await site.create(table), group="a") if table.fifo else site.broker().publisher(table)
    )
    schedule = Schedule("tick", 60, publisher, b"x", {"h": b"1"})
    with pytest.raises(LinkRefused, match=cause):
        async with open_runtime(schedules=[schedule]):
            pass
    (finding,) = await check(schedule)
    assert (finding.subscription, finding.level, cause in finding.text) == ("tick", "error", True)
    assert site.bodies() == []


@everywhere
async def test_a_purge_schedule_opens_its_own_broker(site):
    table = await site.create(attrs.evolve(WORK, processed_at="done"))
    site.run("INSERT INTO work (body) VALUES (?), (?)", b"finished", b"waiting")
    site.run("UPDATE work SET done = due WHERE id = 1")
    async with open_runtime(schedules=[Schedule("purge", 0.02, partial(site.broker().purge, table, older_than=0))]):
        with trio.fail_after(30):
            while site.bodies() != [b"waiting"]:  # noqa: ASYNC110 -- the server's state
                await trio.sleep(0.02)
