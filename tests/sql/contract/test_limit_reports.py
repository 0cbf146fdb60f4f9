"""What `stats`, the status page and the metrics say about limits, on every database and in memory."""

import pytest

from actors import Limit
from links.memory import MemoryBroker
from tests.support.keyed_jobs import NEVER
from tests.support.limit_reports import Watched
from tests.support.own_tables import everywhere
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TENANT = Limit("tenant", concurrency=2, per_key=True)
VENDOR = Limit("vendor", concurrency=3)


async def check_a_limit_for_each_key(worker):
    await worker.publish("a/1", "a/2", "b/1", "keyless")
    await until(lambda: len(worker.started) == 4 and worker.says("tenant", slots_used=2, keys_full=1))
    assert worker.says("tenant", holds_back=False, keys_waiting=0, wait=0)

    await worker.publish("c/slow")
    await until(lambda: worker.says("tenant", keys_waiting=1))
    assert worker.says("tenant", holds_back=False)
    assert NEVER / 2 < worker.metric("limit_wait_seconds", "tenant") <= NEVER + 1

    await worker.publish("a/3")
    await until(lambda: worker.says("tenant", holds_back=True))
    assert worker.metric("limit_holds_back", "tenant") == 1
    assert worker.metric("limit_slots_used_ratio", "tenant") == 1


async def test_in_memory_only_a_key_that_has_further_work_is_held_back():
    worker = Watched(MemoryBroker(), TENANT)
    async with worker.app.open():
        await check_a_limit_for_each_key(worker)


async def check_messages_without_a_key(worker, running, figures):
    async with worker.app.open(create=True):
        await worker.publish(*running)
        await until(lambda: worker.says("tenant", holds_back=False, **figures))
        await worker.publish("/further")
        await until(lambda: worker.says("tenant", holds_back=True, **figures))


full_or_waiting = pytest.mark.parametrize(
    ("running", "figures"), [(["/1", "/2"], {"keys_full": 1}), (["/slow"], {"keys_waiting": 1})]
)


@full_or_waiting
async def test_in_memory_messages_without_a_key_are_reported_as_one_key(running, figures):
    await check_messages_without_a_key(Watched(MemoryBroker(), TENANT), running, figures)


@everywhere
@full_or_waiting
async def test_messages_without_a_key_are_reported_as_one_key(site, running, figures):
    await check_messages_without_a_key(Watched(site.broker(), TENANT), running, figures)


@everywhere
async def test_only_a_key_that_has_further_work_is_held_back(site):
    worker = Watched(site.broker(), TENANT)
    command = Watched(site.broker(), TENANT)
    async with worker.app.open(create=True) as runtime:
        await check_a_limit_for_each_key(worker)
        rows = await command.rows()
        await until(lambda: not runtime.health().degraded)
    assert "limits" not in rows["idle"]
    [limit] = rows["work"]["limits"]
    assert limit["summary"].startswith("the fullest key uses 2 of 2 slots, 1 key is full, 1 key is waiting up to 3,")
    assert limit["holds_back"] is True

    # Without a worker, no slot is used, and only the slow-down can hold work back.
    [limit] = (await command.rows())["work"]["limits"]
    assert (limit["slots_used"], limit["keys_waiting"], limit["holds_back"]) == (0, 1, False)
    site.run("UPDATE work SET partition_key = 'c'")
    [limit] = (await command.rows())["work"]["limits"]
    assert limit["holds_back"] is True


@everywhere
@pytest.mark.parametrize("on_broker", [False, True])
async def test_a_full_limit_without_keys_holds_back_only_the_job_that_has_work(site, on_broker):
    def app():
        if on_broker:
            return Watched(MemoryBroker(), VENDOR, limits=site.broker().limits())
        return Watched(site.broker(), VENDOR)

    rows = {}

    async def command_says_full():
        # The figure is an average over the time between two renewals, so it can still include the start.
        rows.update(await app().rows())
        return all(rows[job]["limits"][0]["summary"] == "3 of 3 slots in use" for job in ("work", "idle"))

    worker = app()
    async with worker.app.open(create=True) as runtime:
        await worker.publish("1", "2", "3", "4")
        await until(lambda: len(worker.started) == 3 and worker.says("vendor", slots_used=3, holds_back=True))
        await until(command_says_full)
        await until(lambda: not runtime.health().degraded)
    assert rows["idle"]["limits"][0]["holds_back"] is False


@everywhere
@pytest.mark.parametrize(("table", "known"), [("job_limits", "tenant"), ("job_limits_keys", "vendor")])
async def test_a_missing_table_is_reported_and_hides_nothing_else(site, table, known):
    command = Watched(site.broker(), TENANT, VENDOR)
    async with command.app.open(create=True):
        pass
    site.run(f"DROP TABLE {table}")
    row = (await command.rows(code=3))["work"]
    assert (row["ready"], row["dead_letters"], row["error"]) == (0, 0, None)
    assert [each["name"] for each in row["limits"] if each["holds_back"] is not None] == [known]
    result = await command.stats(code=3)
    assert "unknown" in result.stdout
    assert f"table {table!r}" in result.stderr
    assert "trio-settlement create" in result.stderr


@everywhere
async def test_a_reading_that_was_cut_short_says_so_and_does_not_deny_that_work_waits(site, monkeypatch):
    monkeypatch.setattr("links.sql.admin.key_use._MOST_ROWS", 2)
    worker = Watched(site.broker(), TENANT)
    async with worker.app.open(create=True):
        await worker.publish("a/1", "b/1", "c/1")
        await until(lambda: worker.says("tenant", partial=True))
        assert worker.says("tenant", holds_back=None)
        assert "only some keys" in worker.limit("tenant")["summary"]
