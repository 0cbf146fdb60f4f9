"""How limits appear to an operator. `tests/sql/contract/test_limit_reports.py` checks the figures on each database."""

import json
import re

import pytest
import trio

from actors import Limit
from links.errors import LinkBroken
from links.local_limits import LocalLimitStore
from links.memory import MemoryBroker
from tests.support.chromium import render
from tests.support.keyed_jobs import NEVER
from tests.support.limit_reports import IDLE, Watched
from tests.support.waiting import until

pytestmark = pytest.mark.slow

VENDOR = Limit("vendor", concurrency=2, rate=20)
TENANT = Limit("tenant", rate=1 / NEVER, per_key=True)


async def test_a_limit_is_named_only_while_work_waits_for_it_and_health_stays_good(autojump_clock):
    worker = Watched(MemoryBroker(), VENDOR, depth_interval=1)
    async with worker.app.open():
        await worker.publish("1", "2")
        await trio.sleep(5)
        assert worker.says("vendor", holds_back=False, summary="2 of 2 slots in use, at most 20/s")
        assert "limited" not in worker.page()["health"]

        await worker.publish("3")
        await trio.sleep(5)
        assert worker.metric("limit_holds_back", "vendor") == 1
        assert worker.limit("vendor", IDLE)["holds_back"] is False
        page = worker.page()
    assert page["health"]["limited"] == [{"name": "work", "limit": "vendor"}]
    assert page["health"]["ready"]
    assert not page["health"]["degraded"]
    assert page["attention"] == []


async def test_a_paused_job_is_not_said_to_wait_for_a_limit(autojump_clock):
    worker = Watched(MemoryBroker(), VENDOR, depth_interval=1)
    async with worker.app.open() as runtime:
        await worker.publish("1", "2", "3")
        await until(lambda: runtime.health().limited and len(worker.started) == 2)
        runtime.pause("work")
        await trio.sleep(5)
        assert worker.says("vendor", holds_back=False, slots_used=2)
        assert runtime.health().limited == ()


async def test_an_old_backlog_is_explained_by_the_slow_down_that_holds_it_back(autojump_clock):
    worker = Watched(MemoryBroker(), VENDOR, depth_interval=15)
    async with worker.app.open():
        await worker.publish("slow")
        await trio.sleep(5)
        await worker.publish(*map(str, range(50)))
        await trio.sleep(400)
        [concern] = worker.page()["attention"]
        assert worker.metric("limit_wait_seconds", "vendor") == pytest.approx(NEVER - 400, abs=30)
    assert "Limit vendor holds work back: 0 of 2 slots in use, at most 20/s, slowed down for" in concern["evidence"]
    assert concern["command"] == "trio-settlement stats APP"


async def test_an_unreadable_store_is_unknown_and_hides_nothing_else(autojump_clock, monkeypatch, caplog):
    async def fail(_):
        raise LinkBroken("private")

    worker = Watched(MemoryBroker(), VENDOR, TENANT, depth_interval=1)
    async with worker.app.open():
        await worker.publish("secret/1", "secret/2")
        await trio.sleep(5)
        monkeypatch.setattr(LocalLimitStore, "use", fail)
        await trio.sleep(5)
        assert worker.says("vendor", holds_back=None, slots_used=None, wait=None)
        assert worker.metric("limit_holds_back", "vendor") is None
        assert worker.says("tenant", holds_back=True, keys_waiting=1, slots_used=None)
        shown = json.dumps(worker.page()) + worker.metrics.render()[0].decode()
    assert "private" not in shown
    assert "secret" not in shown
    assert "cannot read the table of limits (private)" in caplog.text


async def test_stats_shows_the_queues_ahead_of_a_slow_store(monkeypatch):
    shown = []
    monkeypatch.setattr("actors.cli.stats.STALLED_AFTER", 0.01)
    monkeypatch.setattr("actors.cli.terminal.Terminal.json", lambda _, row: shown.append(row))

    async def use(_):
        await until(lambda: len(shown) == 2)
        return {}

    monkeypatch.setattr(LocalLimitStore, "use", use)
    result = await Watched(MemoryBroker(), VENDOR).stats("--json")
    assert [row["limits"][0]["slots_used"] for row in shown] == [None, None]
    assert "still waiting for the table of limits" in result.stderr
    assert "work: limit vendor: 0 of 2 slots in use" in result.stderr


async def test_an_app_without_limits_is_told_nothing_about_them(autojump_clock):
    worker = Watched(MemoryBroker(), depth_interval=1)
    result = await worker.stats()
    async with worker.app.open():
        await trio.sleep(5)
        shown = result.output + json.dumps(worker.page()) + worker.metrics.render()[0].decode()
    assert not re.search(r"_limit_|\"limit|Limit", shown)


@pytest.mark.long
@pytest.mark.servers
async def test_the_page_shows_each_limit_of_each_job(tmp_path):
    worker = Watched(MemoryBroker(), VENDOR)
    async with trio.open_nursery() as nursery, worker.app.open():
        [url] = await nursery.start(worker.status.serve, 0)
        await worker.publish("1", "2", "3")
        await until(lambda: len(worker.started) == 2 and worker.says("vendor", holds_back=True, slots_used=2))
        dom, console = await render(url, tmp_path, "--virtual-time-budget=500")
        nursery.cancel_scope.cancel()
    assert console == []
    text = re.sub("<.*?>", "", dom)
    assert "workvendorholds work back2 of 2 slots in use" in text
    assert "idlevendorno work waits2 of 2 slots in use" in text
