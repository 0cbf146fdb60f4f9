"""`Limit(per_key=True)` on every database."""

import random
from collections import Counter, defaultdict
from contextlib import AsyncExitStack

import pytest
import trio

from actors import App, Job, Limit
from links.errors import LinkRefused
from links.sql import SqlBroker
from links.sql.leases.key_turns import KeyTurns
from links.sql.model.key_statements import KeyStatements
from links.sql.model.timing import TIMING
from settlement import Ack, DeadLetter, Drop, OutgoingMessage, Retry, RetryAfter
from tests.support.keyed_jobs import NEVER, ODD_KEYS, WORK, publish
from tests.support.own_tables import everywhere, on_servers
from tests.support.sql_variants import record_calls
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TWO = Limit("tenant", concurrency=2, per_key=True)
HOURLY = Limit("tenant", rate=1 / NEVER, per_key=True)
BOTH = Limit("tenant", concurrency=2, rate=1 / NEVER, per_key=True)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """A few keys then need several queries."""
    monkeypatch.setattr(KeyStatements, "PAGE", 8)


class Worker:
    """An app whose handler records each message. With `holds`, it never returns, except for the key `~marker`."""

    def __init__(self, site, limit, *, holds=False, poll_interval=0.02, outcome=lambda _: None, **options):
        self.app = App(SqlBroker(site.url, poll_interval=poll_interval), grace=0)
        self.started = []
        self._markers = 0

        @self.app.handle(WORK, limited_by=limit, **{"concurrency": 40, **options})
        async def handle(delivery):
            if delivery.message == "marker":
                self._markers -= 1
                return None
            self.started.append(delivery.message)
            if holds:
                await trio.sleep_forever()
            return outcome(delivery)

    async def all_that_starts(self):
        """Return what has started once the worker has also had two further turns, each for a new key."""
        for _ in range(2):
            self._markers += 1
            await self.app.publish(WORK, "marker", key=f"~{trio.current_time()}")
            await until(lambda: not self._markers)
        return sorted(self.started)


def next_times(site):
    return dict(site.run("SELECT partition_key, next_at FROM job_limits_keys"))


def set_leases(site, seconds, *ids):
    """Give rows the leases of a worker that has died."""
    now = site.backend.choose(
        sqlite=f"strftime('%s', 'now') + {seconds}",
        postgres=f"now() + interval '{seconds} s'",
        mysql=f"UTC_TIMESTAMP(6) + INTERVAL {seconds} SECOND",
    )
    site.run(f"UPDATE work SET attempt = 2, locked_until = {now} WHERE id IN ({', '.join(map(str, ids))})")  # noqa: S608


@everywhere
@pytest.mark.parametrize("size", [None, 3], ids=["single", "batch"])
async def test_three_workers_reach_each_keys_concurrency_and_never_exceed_it(site, size):
    chance = random.Random(1)  # noqa: S311 -- not cryptography
    texts = [*(f"large/{n}" for n in range(60)), *(f"k{key}/{n}" for key in range(12) for n in range(4))]
    await publish(site, *texts)
    outcomes = [Retry(), RetryAfter(0.02, counted=False), Drop(), DeadLetter(), *[Ack()] * 10]
    running = Counter()
    most = defaultdict(int)
    ended = []

    async def handle_batch(deliveries):
        keys = [each.key for each in deliveries]
        running.update(keys)
        for key in keys:
            most[key] = max(most[key], running[key])
        await trio.sleep(chance.random() / 100)
        running.subtract(keys)
        chosen = [chance.choice(outcomes) for _ in deliveries]
        ended.extend(each.message for each, outcome in zip(deliveries, chosen, strict=True) if outcome in outcomes[2:])
        return chosen

    async def handle(delivery):
        return (await handle_batch([delivery]))[0]

    async with AsyncExitStack() as stack:
        for _ in range(3):
            app = App(site.broker())
            options = {"size": size} if size else {}
            app.handle(WORK, concurrency=4, limited_by=TWO, max_attempts=50, **options)(
                handle_batch if size else handle
            )
            await stack.enter_async_context(app.open(create=True))
        await until(lambda: not site.bodies())

    assert max(most.values()) == 2
    assert sorted(ended) == sorted(texts)


@everywhere
@pytest.mark.parametrize(("limit", "each"), [(TWO, 2), (HOURLY, 1), (BOTH, 1)], ids=["concurrency", "rate", "both"])
async def test_each_key_gets_what_its_limit_allows_and_other_rows_are_not_claimed(site, limit, each):
    await publish(site, *(OutgoingMessage(b'"%d"' % n, key=key) for n, key in enumerate(ODD_KEYS * 3)))
    worker = Worker(site, limit, holds=True)

    async with worker.app.open(create=True) as runtime:
        started = await worker.all_that_starts()
        assert site.run("SELECT COUNT(*) FROM work WHERE attempt > 1 AND partition_key < '~'")[0][0] <= len(started)
        assert not runtime.health().degraded

    assert sorted(map(int, started)) == [*range(each * len(ODD_KEYS))]


@everywhere
async def test_a_freed_slot_is_used_without_a_poll(site):
    await publish(site, *(f"a/{n}" for n in range(12)))
    worker = Worker(site, TWO, poll_interval=NEVER)

    async with worker.app.open(create=True):
        await until(lambda: len(worker.started) == 12)


@everywhere
@pytest.mark.parametrize("others", [0, 30], ids=["alone", "among keys that wait"])
async def test_a_rate_spaces_the_starts_and_needs_no_poll(site, monkeypatch, others):
    monkeypatch.setattr("links.sql.leases.key_laps._PAUSE_FACTOR", 1e9)
    monkeypatch.setattr(TIMING, "between_laps", NEVER)
    await publish(site, *(f"a/{n}" for n in range(5)), *(f"k{key}/{n}" for key in range(others) for n in range(2)))
    await site.broker().create(site.broker().limits())
    for key in range(others):
        site.run("INSERT INTO job_limits_keys VALUES ('work', ?, 1e11)", f"k{key}")
    times = []
    limit = Limit("tenant", rate=20, per_key=True)
    worker = Worker(site, limit, poll_interval=NEVER, outcome=lambda _: times.append(trio.current_time()))

    before = trio.current_time()
    async with worker.app.open():
        await until(lambda: len(times) == 5)

    assert worker.started == [f"a/{n}" for n in range(5)]
    assert times[-1] - before > 3 / 20


@everywhere
async def test_a_next_time_outlives_the_keys_rows_and_its_worker(site):
    await publish(site, "a/0")
    first = Worker(site, HOURLY)
    async with first.app.open(create=True):
        await until(lambda: not site.bodies())
    await publish(site, "a/1", "b/0")
    second = Worker(site, HOURLY)

    async with second.app.open():
        assert await second.all_that_starts() == ["b/0"]


@everywhere
async def test_a_dead_workers_slots_stay_taken_until_its_leases_expire_and_then_go_to_its_rows(site):
    await publish(site, *(f"a/{n}" for n in range(6)))
    set_leases(site, NEVER, 3, 4, 5)  # Its limit was higher.
    worker = Worker(site, TWO, holds=True)

    async with worker.app.open(create=True):
        assert await worker.all_that_starts() == []
        set_leases(site, -5, 3, 4, 5)
        started = await worker.all_that_starts()

    assert len(started) == 2
    assert {*started} < {"a/2", "a/3", "a/4"}


@on_servers
async def test_an_expired_lease_that_cannot_be_taken_over_keeps_its_slot_and_no_more(site):
    await publish(site, *(f"a/{n}" for n in range(4)))
    set_leases(site, -5, 1)
    worker = Worker(site, TWO, holds=True)
    await site.broker().create(site.broker().limits())

    with site.backend.other_transaction() as execute:
        execute("SELECT 1 FROM work WHERE id = 1 FOR UPDATE")
        async with worker.app.open():
            assert await worker.all_that_starts() == ["a/1"]


@everywhere
@pytest.mark.parametrize("outcome", [RetryAfter(NEVER, counted=False, slow_down=TWO), RetryAfter(NEVER, slow_down=TWO)])
async def test_a_slow_down_stops_one_key_before_its_slot_is_used_again(site, outcome):
    await publish(site, "a/0", "a/1", "b/0", "b/1")
    worker = Worker(site, TWO, concurrency=1, max_attempts=1, outcome=lambda each: outcome if each.key == "a" else None)

    async with worker.app.open(create=True):
        await until(lambda: "b/1" in worker.started)
        assert await worker.all_that_starts() == ["a/0", "b/0", "b/1"]


@everywhere
async def test_a_key_goes_on_after_its_slow_down_without_a_poll(site):
    await publish(site, "a/0", "a/1")
    outcomes = iter([RetryAfter(0.2, slow_down=TWO)])
    worker = Worker(
        site, TWO, concurrency=1, max_attempts=1, poll_interval=NEVER, outcome=lambda _: next(outcomes, None)
    )

    async with worker.app.open(create=True):
        await until(lambda: worker.started == ["a/0", "a/1"])


@everywhere
async def test_a_short_slow_down_does_not_shorten_a_longer_wait(site):
    await publish(site, "a/0", "a/1")
    worker = Worker(site, HOURLY, outcome=lambda _: RetryAfter(0.01, counted=False, slow_down=HOURLY))

    async with worker.app.open(create=True) as runtime:
        await runtime.wait_for("work", delayed=1)
        await trio.sleep(0.02)
        assert await worker.all_that_starts() == ["a/0"]


@everywhere
async def test_next_times_that_have_long_passed_are_deleted(site, monkeypatch):
    monkeypatch.setattr("links.sql.model.key_limit_statements._DELETED_AT_ONCE", 2)
    await publish(site)
    await site.broker().create(site.broker().limits())
    for key, next_at in {"a": 1.0, "b": 2.0, "c": 3.0, "waits": 1e11}.items():
        site.run("INSERT INTO job_limits_keys VALUES ('work', ?, ?)", key, next_at)
    worker = Worker(site, TWO)

    async with worker.app.open():
        await worker.all_that_starts()
        await until(lambda: [*next_times(site)] == ["waits"])


@everywhere
async def test_many_keys_at_their_limit_are_searched_once_and_let_a_new_key_in(site, monkeypatch):
    monkeypatch.setattr("links.sql.leases.key_laps._PAUSE_FACTOR", 1e9)
    monkeypatch.setattr(TIMING, "between_laps", NEVER)
    await publish(site, *(f"k{key:02}/{n}" for key in range(40) for n in range(3)))
    set_leases(site, NEVER, *(row for row in range(1, 121) if row % 3))
    pages = record_calls(monkeypatch, KeyTurns, "page_read")
    worker = Worker(site, TWO)

    async with worker.app.open(create=True):
        await until(lambda: any(after is None for _, _, after, *_ in pages))
        assert await worker.all_that_starts() == []

    assert sum(after is None for _, _, after, *_ in pages) == 1


@everywhere
async def test_messages_without_a_key_are_not_limited_and_one_warning_says_so(site, caplog):
    await publish(site, "/0", "/1", "/2")
    worker = Worker(site, BOTH, holds=True)

    async with worker.app.open(create=True):
        await until(lambda: len(worker.started) == 3)

    assert sum("has no key, so limit 'tenant' does not apply" in each.message for each in caplog.records) == 1


@everywhere
async def test_a_missing_table_is_refused_at_start_up_with_the_command(site):
    await publish(site, "a/0")
    await site.broker().create(site.broker().limits())
    site.run("DROP TABLE job_limits_keys")

    with pytest.raises(LinkRefused, match=r"job_limits_keys.*no such table.*trio-settlement create"):
        async with Worker(site, TWO).app.open():
            pass


@everywhere
async def test_while_the_table_is_missing_nothing_starts_or_is_lost_and_health_says_why(site):
    await publish(site)
    worker = Worker(site, HOURLY)

    async with worker.app.open(create=True) as runtime:
        await site.backend.alter("ALTER TABLE job_limits_keys RENAME TO gone")
        await worker.app.publish(WORK, "a/0", key="a")
        await until(lambda: "job_limits_keys" in str(runtime.health()))
        assert not worker.started
        await site.backend.alter("ALTER TABLE gone RENAME TO job_limits_keys")
        await until(lambda: worker.started and not runtime.health().degraded)


@everywhere
async def test_a_test_does_not_wait_for_a_batch_that_the_limit_keeps_from_filling(site):
    app = App(site.broker())
    sizes = []

    @app.handle(WORK, size=10, wait=NEVER, limited_by=BOTH)
    async def handle(deliveries):
        sizes.append(len(deliveries))

    async with app.testing(broker=site.broker()) as test:
        await app.publish_many(WORK, ["a/0", "a/1", "a/2", "a/3", "b/0"], key=lambda text: text[0])
        await test.finished()

    assert sizes == [3, 2]


@pytest.mark.parametrize("options", [{}, {"ordered": True}])
def test_a_job_that_is_not_fair_is_refused(options):
    app = App(SqlBroker("sqlite:///unused"))

    with pytest.raises(ValueError, match=r"limit 'tenant'.*Job\(…, fair=True\)"):
        app.handle(Job("work", str, **options), limited_by=TWO)(print)
