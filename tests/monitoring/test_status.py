"""`Runtime.health` and the ASGI application."""

import itertools
import os
import re
import socket
import sqlite3
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta

import httpx  # noqa: ASYNC127 -- the locked test client
import pytest
import trio
from prometheus_client import CollectorRegistry
from starlette.routing import Mount, Router

from actors import Runtime, Schedule, Subscription, open_runtime
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp, name_application
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table
from settlement import Policy, Retry
from tests.actors.doubles import answers, numbered
from tests.support.chromium import render
from tests.support.waiting import until


def mounted(app):
    transport = httpx.ASGITransport(Router([Mount("/status", app)]))
    return httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1/status", trust_env=False)


async def test_probes_follow_the_runtime_through_an_outage_and_a_drain(autojump_clock):
    broker, client = MemoryBroker(), mounted(app := StatusApp())

    async def probe():
        await trio.sleep(40)
        live, ready = await client.get("/live"), await client.get("/ready")
        return live.json()["state"], live.status_code, ready.status_code, live.json()["degraded"]

    assert await probe() == ("starting", 200, 503, False)
    runtime = Runtime(Subscription(broker.queue("q"), answers(taking=999)), grace=60, instruments=[app])
    assert await probe() == ("starting", 200, 503, False)
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        assert await probe() == ("running", 200, 200, False)
        broker.refuse_connection()
        broker.sever_connection()
        assert await probe() == ("running", 200, 503, True)
        broker.admit_connection()
        broker.fill("q", [b"1"])
        assert await probe() == ("running", 200, 200, False)
        runtime.drain()
        assert await probe() == ("draining", 200, 503, False)
    assert await probe() == ("stopped", 503, 503, False)


@pytest.mark.slow
async def test_a_problem_is_shown_without_its_cause_or_message(autojump_clock):
    broker, metrics = MemoryBroker(), Metrics(CollectorRegistry())
    broker.fill("q", [b"private"])
    broker.close("dead")
    subscription = Subscription(broker.queue("q"), answers(Retry()), policy=Policy(max_attempts=1, dead_letter="dead"))
    async with open_runtime(subscription, instruments=[metrics, app := StatusApp(metrics=metrics)]) as runtime:
        await trio.sleep(5)
        (problem,) = runtime.health().problems
        responses = [await mounted(app).get(path) for path in ("/", "/ready", "/status.json", "/metrics")]
    text = "".join(each.raise_for_status().text for each in responses)
    assert (problem.operation in text, problem.cause in text, "private" in text) == (True, False, False)
    assert 'trio_settlement_degraded{subscription="q"} 1' in text


async def test_each_schedule_is_shown_with_its_next_tick_until_the_drain(autojump_clock):
    schedules = [
        Schedule("call", timedelta(days=366), trio.lowlevel.checkpoint),
        Schedule("publish", "0 0 1 1 *", MemoryBroker().publisher("q"), b"private", zone="Asia/Tokyo"),
    ]
    client = mounted(app := StatusApp())
    async with open_runtime(schedules=schedules, instruments=[app]):
        before, response, after = datetime.now(UTC), await client.get("/status.json"), datetime.now(UTC)
    assert "private" not in response.text
    for schedule, shown in zip(schedules, response.json()["schedules"], strict=True):
        tick = datetime.fromisoformat(shown["next_tick"])
        now = tick - timedelta(seconds=shown["next_tick_in"])
        assert (shown["schedule"], tick) == (schedule.name, schedule.next_tick(now))
        assert before <= now <= after
    assert [each["next_tick"] for each in (await client.get("/status.json")).json()["schedules"]] == [None, None]


async def test_a_schedules_last_tick_is_what_this_worker_has_seen(autojump_clock):
    async def fail():
        raise ValueError("private")

    async def shown(key):
        schedules = (await mounted(app).get("/status.json")).json()["schedules"]
        return {each["schedule"]: each[key] for each in schedules}

    broker = MemoryBroker()
    broker.set_time(datetime(2027, 1, 1, 0, 0, 30, tzinfo=UTC))
    schedules = [  # each is named after the result that it will have
        Schedule("published", 60, broker.publisher("q")),
        Schedule("overlap", 60, broker.publisher("q"), overlap=False),
        Schedule("succeeded", 60, trio.lowlevel.checkpoint),
        Schedule("failed", 60, fail),
        Schedule("running", 60, trio.sleep_forever),
    ]
    app = StatusApp()
    async with open_runtime(schedules=schedules, instruments=[app]):
        await trio.sleep(20)
        assert (await shown("last_tick"))["published"] is None  # it is in the queue, but its time has not come
        await trio.sleep(80)
        assert await shown("last_tick_result") == {each.name: each.name for each in schedules}
        assert (await shown("last_tick"))["published"] == "2027-01-01T00:02:00+00:00"
        broker.set_time(datetime(2027, 1, 1, 1, tzinfo=UTC))
        await trio.sleep(55)
        assert (await shown("last_tick_result"))["published"] == "late"
    assert (await shown("last_tick_result"))["running"] == "cancelled"


async def test_the_latest_error_is_shown_by_its_class_and_age_alone(autojump_clock):
    broker, client = MemoryBroker(), mounted(app := StatusApp())

    async def handle(delivery):
        if delivery.message == 1:
            raise ExceptionGroup("private", [KeyError("private")])

    policy = Policy(max_attempts=1, dead_letter="dead")
    async with open_runtime(Subscription(broker.queue("q"), handle, decode=int, policy=policy), instruments=[app]):
        for body, expected in [
            (b"0", (None, None)),
            (b"private", ("ValueError", 60)),
            (b"1", ("KeyError", 60)),
            (b"0", ("KeyError", 120)),
        ]:
            broker.fill("q", [body])
            await trio.sleep(60)
            response = await client.get("/status.json")
            (shown,) = response.json()["subscriptions"]
            assert (shown["latest_error"], shown["latest_error_age"]) == expected
            assert "private" not in response.text


async def test_a_broker_is_shown_without_its_password():
    queue = SqlBroker("postgresql://shop:hunter2@127.0.0.1/shop").queue(Table("q", id="id", payload="body"))
    Runtime(Subscription(queue, answers()), instruments=[app := StatusApp()])  # never run, so it does not connect
    text = (await mounted(app).get("/status.json")).text
    assert ("127.0.0.1" in text, "hunter2" in text) == (True, False)


@pytest.mark.servers
async def test_the_server_is_read_only_on_loopback_and_frees_its_port():
    app = StatusApp()
    async with httpx.AsyncClient(trust_env=False) as client, trio.open_nursery() as nursery:
        (url,) = await nursery.start(app.serve, 0)
        port = int(url.removeprefix("http://127.0.0.1:"))
        for method, path, code in [("HEAD", "", 200), ("POST", "live", 405), ("GET", "metrics", 404)]:
            assert (await client.request(method, f"{url}/{path}")).status_code == code
        with pytest.raises(OSError, match="in use"):
            await app.serve(port)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        assert await nursery.start(app.serve, port) == [url]
        nursery.cancel_scope.cancel()


@pytest.mark.long
@pytest.mark.servers
async def test_the_page_in_chromium(tmp_path, nursery):
    broker, app = MemoryBroker(), StatusApp()
    broker.fill("q", numbered(1234))
    (url,) = await nursery.start(app.serve, 0)
    subscription = Subscription(broker.queue("q"), answers(), name="<i>q</i>")
    schedule = Schedule("<i>yearly</i>", "0 3 1 1 *", trio.lowlevel.checkpoint)
    async with open_runtime(subscription, schedules=[schedule], instruments=[app]) as runtime:
        await broker.until_empty("q")
        runtime.pause()
        dom, console = await render(url, tmp_path, "--virtual-time-budget=3500")
    assert console == []
    assert "<i>" not in dom
    assert "<main>" in dom  # it is hidden until everything has been drawn
    text = re.sub("<.*?>", "", dom)
    assert f"{socket.gethostname()} process {os.getpid()}" in text
    assert text.index("trio-settlement resume APP -s '&lt;i&gt;q&lt;/i&gt;'") < text.index("Jobs")
    assert text.count("counted") == 1
    cells = {label: re.sub("<.*?>", "", cell) for label, cell in re.findall(r'data-label="(.*?)">(.*?)</td>', dom)}
    expected = {
        "State": "paused",
        "Succeeded": "1,234",
        "Failed": "0",
        "Dead letters": "unknown",
        "Last tick": "none seen by this worker",
        "acked": "1,234",
    }
    assert {label: cells[label] for label in expected} == expected
    assert re.fullmatch(r"in \d+ \w+ \d+-01-01 03:00:00", cells["Next tick"])
    assert {"running", "ready", "connected", "delay timer"} <= set(re.findall(r">([^<]+)<", dom))
    assert '<path class="succeeded"' in dom


@pytest.mark.long
@pytest.mark.servers
@pytest.mark.sqlite
async def test_the_id_of_a_stuck_call_stays_text_in_chromium(tmp_path, nursery):
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as database:
        database.execute("CREATE TABLE q (id TEXT PRIMARY KEY NOT NULL, body BLOB, locked_until REAL, attempt INTEGER)")
        database.execute("INSERT INTO q VALUES ('<i>1</i>', 'private', NULL, 0)")
    table = Table("q", id="id", payload="body", locked_until="locked_until", attempt="attempt")
    subscription = Subscription(SqlBroker(f"sqlite:///{tmp_path}/db").queue(table), answers(taking=999), stuck_after=1)
    app = StatusApp()
    (url,) = await nursery.start(app.serve, 0)
    async with open_runtime(subscription, instruments=[app], grace=0) as runtime:
        name_application(runtime, "shop:app")
        await until(lambda: (runtime.statistics()["q"].oldest_handler or 0) > 1)
        dom, console = await render(url, tmp_path, "--virtual-time-budget=500")
    assert console == []
    assert "<i>" not in dom
    assert '<td class="ids" data-label="Id"><code>&lt;i&gt;1&lt;/i&gt;</code>' in dom
    assert "trio-settlement jobs show shop:app -s q '&lt;i&gt;1&lt;/i&gt;'" in re.sub("<.*?>", "", dom)
    assert "APP" not in dom


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/metrics", "/status.json", "/ready"])
async def test_the_work_of_a_request_is_linear_in_the_subscriptions(path):
    async def calls(count):
        broker, app = MemoryBroker(), StatusApp(metrics=(metrics := Metrics(CollectorRegistry())))
        Runtime(*(Subscription(broker.queue(f"q{n}"), answers()) for n in range(count)), instruments=[metrics, app])
        client, counter = mounted(app), itertools.count()
        sys.setprofile(lambda *_: next(counter))
        try:
            await client.get(path)
        finally:
            sys.setprofile(None)
        return next(counter)

    assert await calls(400) < 11 * await calls(40)


@pytest.mark.parametrize(
    ("kind", "replies"),
    [("lifespan", ["lifespan.startup.complete", "lifespan.shutdown.complete"]), ("websocket", ["websocket.close"])],
)
async def test_a_servers_other_protocols_are_answered(kind, replies):
    send, sent = trio.open_memory_channel(2)
    with send:
        await StatusApp()({"type": kind}, trio.lowlevel.checkpoint, send.send)
    assert [message["type"] async for message in sent] == replies
