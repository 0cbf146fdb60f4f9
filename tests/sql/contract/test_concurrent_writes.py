"""Concurrent writes by id or unique key: each caller gets its own result, and they share statements where they can."""

import random
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module

import attrs
import pytest
import trio

from links.errors import PublishNotAccepted
from links.sql import Table, insert
from settlement import OutgoingMessage
from tests.support.own_tables import everywhere, on_servers
from tests.support.sql_variants import backends, cases, linked, receive, record_calls
from tests.support.waiting import PATIENCE

WORK = Table.standard("work", unique_key=True)
KEPT = attrs.evolve(WORK, group="queue", processed_at="done")
on_postgres = backends("postgres lease", long=())


async def together(calls):
    """Return the result or the error of each call."""
    results = [None] * len(calls)

    async def run(index):
        try:
            results[index] = await calls[index]()
        except PublishNotAccepted as error:
            results[index] = type(error)

    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            for index in range(len(calls)):
                nursery.start_soon(run, index)
    return results


def call_for(jobs, kind, key, body):
    now, message = datetime.now(UTC), OutgoingMessage(body)
    return {
        "unique": partial(jobs.publish_unique, key, body),
        "replace": partial(jobs.replace, key, body),
        "keep_due": partial(jobs.replace, key, body, keep_due=True, delay=60),
        "cancel": partial(jobs.cancel, key),
        "return_id": partial(jobs.publish, body, return_id=True),
        "ahead": partial(jobs.publish_ahead, key, message, now + timedelta(hours=1)),
        "late": partial(jobs.publish_ahead, key, message, now - timedelta(hours=1)),
    }[kind]


KINDS = ["unique", "replace", "keep_due", "cancel", "return_id", "ahead", "late"]
ON_MYSQL = [(f"{name} lease", kind) for name in ("mariadb", "mysql") for kind in ("unique", "ahead")]


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("setup", ["standard", "kept", "trigger"])
async def test_concurrent_calls_have_the_results_that_they_would_have_alone(site, setup):
    """One table gets the calls of a round at once, and its twin gets them one by one."""
    chance, broker = random.Random(2), site.broker()  # noqa: S311 -- not cryptography
    group, outcomes = "mail" if setup == "kept" else None, []
    definition = attrs.evolve(KEPT if group else WORK, payload="payload")
    rounds = [
        [(chance.choice(KINDS), number, chance.random() < 0.05) for number in chance.sample(range(40), 30)]
        for _ in range(6)
    ]
    for name in ("work", "twin"):
        table = await site.create(attrs.evolve(definition, name=name))
        if setup == "trigger" and name == "work":
            site.backend.create_trigger("BEFORE INSERT", "raise", name)
        jobs, results = broker.publisher(table, group=group), []
        async with linked(broker.queue(table, group=group), limit=10) as link:
            for number in range(10):
                await jobs.publish_unique(f"k{number}", b"in flight")
            await receive(link, 10)
            for turn, steps in enumerate(rounds):
                bad = {n for kind, n, is_bad in steps if is_bad and setup == "trigger" and kind != "cancel"}
                bodies = {n: b"bad" if n in bad else b"%d %d" % (turn, n) for _, n, _ in steps}
                calls = [call_for(jobs, kind, f"{'bad' if n in bad else 'k'}{n}", bodies[n]) for kind, n, _ in steps]
                if name == "work":
                    found = await together(calls)
                else:
                    pairs = zip(steps, calls, strict=True)
                    found = [PublishNotAccepted if n in bad else await call() for (_, n, _), call in pairs]
                stored = {str(row_id): bytes(body) for row_id, body in site.run(f"SELECT id, payload FROM {name}")}  # noqa: S608
                results.append([stored[each] if type(each) is str else each for each in found])
            state = "payload, COALESCE(unique_key, ''), locked_until IS NULL" + (", done IS NULL" if group else "")
            outcomes.append((results, sorted(site.run(f"SELECT {state} FROM {name}"))))  # noqa: S608
    assert outcomes[0] == outcomes[1]


@pytest.mark.slow
@everywhere
@pytest.mark.every_case
@pytest.mark.parametrize("kind", ["unique", "replace", "keep_due", "cancel", "ahead"])
async def test_concurrent_calls_affect_only_their_own_group(site, kind):
    """Both groups hold the keys below 20. Each key up to 40 is then used in only one of them."""
    broker = site.broker()
    table = await site.create(attrs.evolve(WORK, group="queue"))
    jobs = {group: broker.publisher(table, group=group) for group in ("mail", "sms")}
    expected = {(group, f"k{number}"): b"old" for group in jobs for number in range(20)}
    targets = [("mail" if number % 2 else "sms", f"k{number}") for number in range(40)]
    async with broker.connect():
        for group, key in expected:
            await jobs[group].publish_unique(key, b"old")
        await together([call_for(jobs[group], kind, key, b"new") for group, key in targets])
    for target in targets:
        if kind == "cancel":
            expected.pop(target, None)
        elif kind in ("replace", "keep_due") or target not in expected:
            expected[target] = b"new"
    rows = site.run("SELECT queue, unique_key, body FROM work")
    assert {(group, key): bytes(body) for group, key, body in rows} == expected


@everywhere
async def test_of_concurrent_calls_for_one_key_only_one_succeeds(site):
    broker = site.broker()
    jobs = broker.publisher(await site.create(WORK))
    async with broker.connect():
        await jobs.publish_unique("first", b"x")
        for kind in ("unique", "cancel", "ahead"):
            results = await together([call_for(jobs, kind, f"k{n % 3}", b"x") for n in range(12)])
            assert [sum(results[n::3]) for n in range(3)] == [1, 1, 1]


@everywhere
@pytest.mark.parametrize("method", ["publish_unique", "replace"])
async def test_a_value_that_the_driver_refuses_fails_only_its_own_call(site, method):
    broker = site.broker()
    jobs = broker.publisher(await site.create(WORK))
    bad = "a\0b" if site.backend.postgres else "\ud800"
    identities = [f"k{n}" for n in range(1, 13)]
    calls = [partial(getattr(jobs, method), each, b"x", key="a" if n else bad) for n, each in enumerate(identities)]
    async with broker.connect():
        await jobs.publish_unique("first", b"x")
        results = await together([*calls[6:], *calls[:6]])
    assert [index for index, each in enumerate(results) if each is PublishNotAccepted] == [6]
    assert len(site.bodies()) == 12


@cases("kind", *(("postgres lease", kind) for kind in KINDS[:-1]), *ON_MYSQL, long=())
async def test_concurrent_calls_share_round_trips(site, monkeypatch, kind):
    name = "postgres" if site.backend.postgres else "mysql"
    session = getattr(import_module(f"links.sql.{name}.session"), f"{name.title()}Session")
    broker = site.broker()
    jobs = broker.publisher(await site.create(WORK))
    async with broker.connect():
        await together([call_for(jobs, "unique", f"k{n}", b"old") for n in range(0, 100, 2)])
        trips = [record_calls(monkeypatch, session, each) for each in ("execute", "pipeline", "batch")]
        await together([call_for(jobs, kind, f"k{n}", b"new") for n in range(100)])
        assert sum(map(len, trips)) < 50


@on_postgres
@pytest.mark.parametrize("kind", ["unique", "replace"])
async def test_a_key_that_an_open_transaction_holds_delays_only_its_own_call(site, kind):
    broker, done = site.broker(), []
    jobs = broker.publisher(await site.create(WORK))

    async def call(number):
        await call_for(jobs, kind, f"k{number}", b"x")()
        done.append(number)
        if len(done) == 19:
            connection.rollback()

    async with broker.connect():
        await jobs.publish_unique("first", b"x")
        with site.connection() as connection:
            insert(connection, WORK, b"open", unique_key="k7")
            await together([partial(call, number) for number in range(20)])
    assert done[-1] == 7
    assert site.bodies() == [b"x"] * 21


@on_servers
async def test_many_calls_for_a_key_that_an_open_transaction_holds_delay_no_other(site):
    broker = site.broker()
    jobs = broker.publisher(await site.create(WORK))
    async with broker.connect(), trio.open_nursery() as nursery:
        with site.connection() as connection, trio.fail_after(30):
            insert(connection, WORK, b"open", unique_key="held")
            for _ in range(6):
                nursery.start_soon(jobs.publish_unique, "held", b"held")
            for number in range(3):
                await jobs.publish(b"plain")
                assert await jobs.publish_unique(f"k{number}", b"other")
            assert len(nursery.child_tasks) == 6
    assert site.bodies().count(b"held") == 1
