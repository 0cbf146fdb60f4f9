"""On PostgreSQL and SQLite, an ordered job's settlement also leases the heads of the keys whose turns are next."""

import random
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from urllib.parse import urlsplit

import pytest
import trio

from actors import App, Job
from links.sql import SqlBroker
from links.sql.leases.link import LeaseLink
from links.sql.model.key_statements import KeyStatements
from links.sql.model.timing import TIMING
from settlement import Ack, DeadLetter, Drop, Retry, RetryAfter
from tests.support.faulty_network import faulty_network
from tests.support.sql_variants import backends, record_calls, shorten_retry_delays
from tests.support.waiting import until

pytestmark = pytest.mark.slow
on_postgres = backends("postgres lease", long=())
on_both = backends("postgres lease", "sqlite lease", long=())

WORK = Job("work", str, ordered=True)
MESSAGES = [f"{key}/{number}" for number in range(2) for key in "abcde"]
"""Each starts with its key. This is the order of their ids, from 1, and of their turns."""


async def publish(site, messages):
    app = App(site.broker())
    app.add(WORK)
    async with app.open(consume=False, create=True):
        await app.publish_many(WORK, messages, key=lambda text: text.partition("/")[0])


def worker(url, calls, during=None, **options):
    """Return an app that adds each message and its attempt to `calls`, and then awaits `during` with the message."""
    app = App(SqlBroker(url, poll_interval=0.05))

    @app.handle(WORK, **{"concurrency": 1, **options})
    async def work(delivery):
        calls.append((delivery.message, delivery.attempt))
        return await during(delivery.message) if during else None

    return app


def first_attempts(messages):
    return [(message, 1) for message in messages]


async def until_empty(site):
    await until(lambda: not site.bodies())


@asynccontextmanager
async def behind_proxy(site):
    url = urlsplit(site.url)
    async with faulty_network(url.hostname, url.port) as network:
        yield network, network.url(site.url)


def create_trigger(site, event, body):
    source = f"BEGIN {body}; RETURN COALESCE(NEW, OLD); END"
    site.run(f"CREATE FUNCTION meddle() RETURNS trigger LANGUAGE plpgsql AS $$ {source} $$")
    site.run(f"CREATE TRIGGER meddle {event} ON work FOR EACH ROW EXECUTE FUNCTION meddle()")


@on_both
async def test_a_backlog_of_keys_needs_no_claim_besides_those_of_its_settlements(site, monkeypatch):
    await publish(site, MESSAGES[:5])
    claims = record_calls(monkeypatch, LeaseLink, "_claim")
    claims_so_far = []

    async def during(_):
        claims_so_far.append(len(claims))

    async with worker(site.url, [], during).open():
        await until_empty(site)
    assert claims_so_far == [claims_so_far[0]] * 5


@on_both
async def test_three_workers_keep_each_keys_order_through_every_outcome(site, monkeypatch):
    monkeypatch.setattr(KeyStatements, "PAGE", 16)
    chance = random.Random(1)  # noqa: S311 -- not cryptography
    keys, depth = range(40), 4
    await publish(site, [f"{key}/{number}" for number in range(depth) for key in keys])
    outcomes = [Retry(), RetryAfter(0.01), Drop(), DeadLetter(), *[Ack()] * 8]
    events = defaultdict(list)

    async def during(message):
        key, number = map(int, message.split("/"))
        events[key].append((number, "start"))
        await trio.sleep(chance.random() / 200)
        events[key].append((number, "end"))
        return chance.choice(outcomes)

    async with AsyncExitStack() as stack:
        for _ in range(3):
            await stack.enter_async_context(worker(site.url, [], during, concurrency=3, max_attempts=50).open())
        await until_empty(site)
    for key in keys:
        started = [number for number, event in events[key] if event == "start"]
        assert events[key] == [(number, event) for number in sorted(started) for event in ("start", "end")]
        assert {*started} == {*range(depth)}


@on_postgres
async def test_a_head_that_was_read_earlier_waits_for_a_lower_id_that_another_worker_has(site):
    await publish(site, ["b/0", "a/0", "b/1", "c/0"])
    site.run("CREATE TABLE late AS SELECT * FROM work WHERE id = 1")
    site.run("DELETE FROM work WHERE id = 1")
    calls = []
    ended = defaultdict(trio.Event)

    async def during(message):
        await ended[message].wait()

    async with worker(site.url, calls, during).open():
        await until(lambda: calls)
        site.run("INSERT INTO work OVERRIDING SYSTEM VALUE SELECT * FROM late")
        async with worker(site.url, calls, during).open():
            await until(lambda: len(calls) == 2)
            ended["a/0"].set()
            await until(lambda: len(calls) == 3)
            for message in ("b/0", "b/1", "c/0"):
                ended[message].set()
            await until_empty(site)
    assert calls == first_attempts(["a/0", "b/0", "c/0", "b/1"])


@on_both
async def test_a_settlement_at_the_end_of_a_lap_fills_its_other_slots_from_the_next(site):
    messages = [f"{key}/{number}" for number in range(3) for key in "abcdefg"]
    await publish(site, messages)
    app = App(site.broker())
    batches = []

    @app.handle(WORK, size=3, wait=0, concurrency=1)
    async def work(deliveries):
        batches.append(sorted(each.message for each in deliveries))

    async with app.open():
        await until_empty(site)
    assert batches[:4] == [sorted(messages[start : start + 3]) for start in range(0, 12, 3)]


@on_postgres
@pytest.mark.parametrize("error", ["deadlock_detected", "raise_exception"])
@pytest.mark.parametrize("failures", [1, 2])
async def test_a_settlement_that_is_rolled_back_costs_no_turn_and_no_attempt(site, monkeypatch, error, failures):
    shorten_retry_delays(monkeypatch)
    await publish(site, MESSAGES)
    site.run("CREATE SEQUENCE tries")
    create_trigger(
        site, "BEFORE DELETE", f"IF OLD.id = 2 AND nextval('tries') <= {failures} THEN RAISE {error}; END IF"
    )
    calls = []
    async with worker(site.url, calls).open():
        await until_empty(site)
    assert calls == first_attempts(MESSAGES)


@on_postgres
async def test_a_settlement_that_meets_a_locked_row_costs_no_turn_and_no_attempt(site, monkeypatch):
    shorten_retry_delays(monkeypatch)
    await publish(site, MESSAGES)
    settlements = record_calls(monkeypatch, LeaseLink, "settle")
    calls = []
    with site.backend.other_transaction() as execute:

        async def during(message):
            if message == "a/0":
                execute("SELECT 1 FROM work WHERE id = 1 FOR UPDATE")

        async with worker(site.url, calls, during).open():
            await until(lambda: len(settlements) >= 2)
            execute("COMMIT")
            await until_empty(site)
    assert calls == first_attempts(MESSAGES)


@on_postgres
@pytest.mark.parametrize("lost", ["request", "reply"])
async def test_a_settlement_that_is_cut_off_uses_no_attempt(site, monkeypatch, lost):
    monkeypatch.setattr(TIMING, "reconnect_interval", 0.05)
    # A claim that is sent just before the lost row's release is due must reach the server before that lease ends.
    monkeypatch.setattr("links.sql.leases.lost_claims._LAST_PART", 0.7)
    await publish(site, MESSAGES)
    calls = []
    async with behind_proxy(site) as (network, url):

        async def during(message):
            if message == "b/0":
                (network.freeze_to_server if lost == "request" else network.freeze_to_client)()

        settlements = record_calls(monkeypatch, LeaseLink, "settle")
        async with worker(url, calls, during, lease=3).open():
            await until(lambda: len(settlements) == 2)
            if lost == "reply":
                await until(lambda: site.run("SELECT 1 FROM work WHERE id = 3 AND locked_until IS NOT NULL"))
            network.cut()
            network.thaw()
            await until_empty(site)

    # A key whose row was leased without the worker's knowledge waits for that lease, and the others go on.
    late = ["c/0", "c/1"] if lost == "reply" else []
    assert [call for call in calls if call[0] in late] == first_attempts(late)
    assert [call for call in calls if call[0] not in late] == first_attempts(m for m in MESSAGES if m not in late)


@on_postgres
async def test_a_worker_that_stops_releases_the_head_that_its_last_settlement_has_leased(site, monkeypatch):
    await publish(site, MESSAGES)
    stops = record_calls(monkeypatch, LeaseLink, "stop")
    calls = []
    async with behind_proxy(site) as (network, url), trio.open_nursery() as nursery:

        async def during(_):
            network.freeze_to_client()

        async def thaw_once_stopped():
            await until(lambda: stops)
            network.thaw()

        async with worker(url, calls, during).open():
            await until(lambda: site.run("SELECT 1 FROM work WHERE id = 2 AND locked_until IS NOT NULL"))
            nursery.start_soon(thaw_once_stopped)
    assert calls == first_attempts(["a/0"])
    assert site.run("SELECT locked_until, attempt, count(*) FROM work GROUP BY 1, 2") == [(None, 1, len(MESSAGES) - 1)]


@on_postgres
async def test_a_locked_head_is_reported_only_while_it_is_locked_although_no_claim_needs_a_search(site, monkeypatch):
    monkeypatch.setattr(TIMING, "stall_report", 0.2)
    keys = 120
    await publish(site, [f"{key:03}/0" for key in range(keys)])
    calls = []
    with site.backend.other_transaction() as execute:
        execute("SELECT 1 FROM work WHERE id = 2 FOR UPDATE")
        async with worker(site.url, calls, lambda _: trio.sleep(0.1)).open() as runtime:  # noqa: ASYNC105 -- its caller awaits it
            await until(lambda: "row 2 of table 'work' is due, but another transaction" in str(runtime.health()))
            execute("COMMIT")
            await until(lambda: not runtime.health().degraded)
            assert 1 < len(calls) < keys - 2


@on_postgres
@pytest.mark.parametrize(
    "effect", ["RAISE 'not today'", "RETURN NULL", "UPDATE refusing SET one = 1"], ids=["raises", "ignores", "waits"]
)
async def test_a_head_that_cannot_be_leased_is_reported_and_holds_up_only_its_key(site, monkeypatch, effect):
    shorten_retry_delays(monkeypatch)
    monkeypatch.setattr(TIMING, "skip_blocked", 1.0)
    await publish(site, MESSAGES)
    site.run("CREATE TABLE refusing AS SELECT 1 AS one")
    create_trigger(site, "BEFORE UPDATE", f"IF OLD.id = 2 AND EXISTS (SELECT FROM refusing) THEN {effect}; END IF")
    others = [message for message in MESSAGES if not message.startswith("b")]
    calls = []
    with site.backend.other_transaction() as execute:
        execute("DELETE FROM refusing")
        async with worker(site.url, calls).open() as runtime:
            await until(lambda: len(calls) == len(others))
            await until(lambda: "row 2 skipped" in str(runtime.health()))
            execute("COMMIT")
            await until_empty(site)
    assert calls == first_attempts([*others, "b/0", "b/1"])
