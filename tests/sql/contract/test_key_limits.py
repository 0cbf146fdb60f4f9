"""`Limit(per_key=True)` on every database."""

import json
import random
import re
import secrets
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio

from actors import App, Job, Limit
from links.errors import LinkRefused
from links.sql import SqlBroker
from links.sql.connections.submissions import Call, Submission
from links.sql.consuming.claims import ClaimRequest
from links.sql.leases.keys.fair import FairClaim, FairTurns
from links.sql.leases.keys.listing import Listing
from links.sql.leases.keys.turns import KeyTurns
from links.sql.leases.link import LeaseLink
from links.sql.model.key_statements import KeyStatements
from links.sql.model.timing import TIMING
from settlement import Ack, DeadLetter, Drop, OutgoingMessage, Retry, RetryAfter
from settlement.key_limits import KeyUse, allowance, pace_of
from tests.support.keyed_jobs import NEVER, ODD_KEYS, WORK, MissedTurns, key_of, publish
from tests.support.own_tables import everywhere, on_servers
from tests.support.sql_variants import backends, linked, receive, record_calls
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ONE = Limit("tenant", concurrency=1, per_key=True)
TWO = Limit("tenant", concurrency=2, per_key=True)
HOURLY = Limit("tenant", rate=1 / NEVER, per_key=True)
BOTH = Limit("tenant", concurrency=2, rate=1 / NEVER, per_key=True)

with_and_without_key = pytest.mark.parametrize("key", ["a", ""], ids=["key", "no key"])


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """A few keys then need several queries."""
    monkeypatch.setattr(KeyStatements, "PAGE", 8)


@pytest.fixture(autouse=True)
def no_missed_turns(monkeypatch):
    """Otherwise a stall of the machine would have messages released, and change what starts."""
    monkeypatch.setattr("settlement.key_limits._GRACE_WITHOUT_RATE", NEVER)


@pytest.fixture
def only_one_lap(monkeypatch):
    """After a lap has met a page of keys that wait, no other begins."""
    monkeypatch.setattr("links.sql.leases.keys.laps._PAUSE_FACTOR", 1e9)
    monkeypatch.setattr(TIMING, "between_laps", NEVER)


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

    async def all_that_starts(self, at_least=0):
        """Return what has started after `at_least` messages and two further turns, each for a new key."""
        await until(lambda: len(self.started) >= at_least)
        for _ in range(2):
            self._markers += 1
            await self.app.publish(WORK, "marker", key=f"~{trio.current_time()}")
            await until(lambda: not self._markers)
        return sorted(self.started)


def next_times(site):
    return dict(site.run("SELECT partition_key, next_at FROM job_limits_keys"))


async def add_keys_that_wait(site, count):
    await publish(site, *(f"k{key}/{n}" for key in range(count) for n in range(2)))
    await site.broker().create(site.broker().limits())
    for key in range(count):
        site.run("INSERT INTO job_limits_keys VALUES ('limit tenant: slowed down', ?, 1e11)", f"k{key}")


def limited_link(site, limit):
    return linked(site.broker().queue(WORK).with_key_limit("work", limit, "job_limits"))


def set_leases(site, seconds, *ids, table="work"):
    """Give rows the leases of a worker that has died."""
    now = site.backend.choose(
        sqlite=f"strftime('%s', 'now') + {seconds}",
        postgres=f"now() + interval '{seconds} s'",
        mysql=f"UTC_TIMESTAMP(6) + INTERVAL {seconds} SECOND",
    )
    site.run(f"UPDATE {table} SET attempt = 2, locked_until = {now} WHERE id IN ({', '.join(map(str, ids))})")  # noqa: S608


@everywhere
@pytest.mark.parametrize("size", [None, 3], ids=["single", "batch"])
async def test_three_workers_reach_each_keys_concurrency_and_never_exceed_it(site, size):
    chance = random.Random(1)  # noqa: S311 -- not cryptography
    texts = [*(f"large/{n}" for n in range(60)), *(f"k{key}/{n}" for key in range(12) for n in range(4))]
    await publish(site, *texts, *(keyless := [f"/{n}" for n in range(40)]))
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

    assert max(most.values()) == most[None] == 2
    assert sorted(ended) == sorted(texts + keyless)


@everywhere
@pytest.mark.parametrize(("limit", "each"), [(TWO, 2), (HOURLY, 1), (BOTH, 1)], ids=["concurrency", "rate", "both"])
async def test_each_key_gets_what_its_limit_allows_and_other_rows_are_not_claimed(site, limit, each):
    keys = [*ODD_KEYS, None]
    await publish(site, *(OutgoingMessage(b'"%d"' % n, key=key) for n, key in enumerate(keys * 3)))
    worker = Worker(site, limit, holds=True)

    async with worker.app.open(create=True) as runtime:
        started = await worker.all_that_starts(each * len(keys))
        claimed = site.run("SELECT COUNT(*) FROM work WHERE attempt > 1 AND COALESCE(partition_key, '') < '~'")
        assert claimed[0][0] <= len(started)
        assert not runtime.health().degraded

    assert sorted(map(int, started)) == [*range(each * len(keys))]


@everywhere
@with_and_without_key
async def test_a_freed_slot_is_used_without_a_poll(site, key):
    await publish(site, *(f"{key}/{n}" for n in range(12)))
    worker = Worker(site, TWO, poll_interval=NEVER)

    async with worker.app.open(create=True):
        await until(lambda: len(worker.started) == 12)


@everywhere
@pytest.mark.parametrize("others", [0, 30], ids=["alone", "among keys that wait"])
@pytest.mark.usefixtures("only_one_lap")
@with_and_without_key
async def test_a_rate_spaces_the_starts_and_needs_no_poll(site, others, key):
    await publish(site, *(f"{key}/{n}" for n in range(5)))
    await add_keys_that_wait(site, others)
    times = []
    limit = Limit("tenant", rate=20, per_key=True)
    worker = Worker(site, limit, poll_interval=NEVER, outcome=lambda _: times.append(trio.current_time()))

    before = trio.current_time()
    async with worker.app.open():
        await until(lambda: len(times) == 5)

    # While a message that has missed its turn is being released, later ones can overtake it.
    assert sorted(worker.started) == [f"{key}/{n}" for n in range(5)]
    assert times[-1] - before > 3 / 20


@everywhere
@pytest.mark.usefixtures("only_one_lap")
@with_and_without_key
async def test_a_message_that_misses_its_turn_keeps_its_place_and_needs_no_poll(site, monkeypatch, key):
    texts = [f"{key}/{n}" for n in range(4)]
    await publish(site, *texts)
    await add_keys_that_wait(site, 10)
    missed = MissedTurns(monkeypatch, LeaseLink)
    # Another handler's claim could overlap the release, skip that row as still held, and so overtake it.
    worker = Worker(site, ONE, poll_interval=NEVER, outcome=missed.handle, concurrency=1)

    async with worker.app.open():
        await until(lambda: len(worker.started) == len(texts))

    assert missed.released == texts
    assert missed.started == [(text, 1) for text in texts]


def delay_claims(monkeypatch, is_late):
    """Make the claims whose rows `is_late` accepts seem to have taken an hour. Return the list of released messages."""
    released = []
    note = FairClaim._note
    give_back = LeaseLink.give_back

    def noting(claim, wanted, claimed, started):
        return note(claim, wanted, claimed, started - NEVER * bool(claimed.rows and is_late(claimed.rows)))

    async def recording(link, unsettled):
        released.extend(json.loads(each.delivery.body) for each in unsettled)
        await give_back(link, unsettled)

    monkeypatch.setattr(FairClaim, "_note", noting)
    monkeypatch.setattr(LeaseLink, "give_back", recording)
    return released


@everywhere
async def test_a_message_whose_claim_is_answered_late_gives_up_its_turn(site, monkeypatch):
    await publish(site, "a/0")
    released = delay_claims(monkeypatch, lambda _: not released)
    attempts = []
    limit = Limit("tenant", rate=10, per_key=True)
    worker = Worker(site, limit, poll_interval=NEVER, outcome=lambda delivery: attempts.append(delivery.attempt))

    async with worker.app.open(create=True):
        await until(lambda: attempts)

    assert released[:1] == ["a/0"]
    assert attempts == [1]


@backends("sqlite lease", long=())
async def test_a_message_whose_claims_are_all_late_starts_among_others_that_are_quick(site, monkeypatch):
    await publish(site, "large/0", "small/0")
    delay_claims(monkeypatch, lambda rows: rows[0].key == "large")
    worker = Worker(
        site, Limit("tenant", rate=50, per_key=True), concurrency=1, outcome=lambda _: RetryAfter(0.001, counted=False)
    )

    async with worker.app.open(create=True):
        await until(lambda: "large/0" in worker.started)


@everywhere
@pytest.mark.usefixtures("only_one_lap")
async def test_a_claim_whose_rows_must_start_leaves_the_rest_of_its_search_to_the_next(site, monkeypatch):
    await publish(site, "a/0", "z/0")
    await add_keys_that_wait(site, 20)
    monkeypatch.setattr("links.sql.leases.keys.fair._GRACE_FOR_SEARCH", 0)

    async with limited_link(site, ONE) as link:
        assert [each.delivery.key for each in await link.receive(5)] == ["a"]
        assert [each.delivery.key for each in await receive(link)] == ["z"]


@everywhere
@pytest.mark.usefixtures("only_one_lap")
async def test_a_row_that_is_released_during_a_claim_does_not_wait_for_the_next_lap(site, monkeypatch):
    await publish(site, "a/0")
    await add_keys_that_wait(site, 10)
    claiming = trio.Event()

    async def release_during_the_next_claim():
        await claiming.wait()
        await link.give_back(first)

    async with limited_link(site, ONE) as link, trio.open_nursery() as nursery:
        first = await link.receive(2)
        monkeypatch.setattr(link.context.schedule, "polling", claiming.set)
        nursery.start_soon(release_during_the_next_claim)
        link.context.schedule.wake()
        (again,) = await receive(link)

    assert (again.delivery.key, again.delivery.attempt) == ("a", 1)


@everywhere
@pytest.mark.parametrize(("concurrency", "rate"), [(3, None), (None, 0.01), (2, 0.01)])
async def test_a_claim_takes_what_the_pure_functions_allow_and_stores_starts_as_they_do(
    site, monkeypatch, concurrency, rate
):
    # Several messages then start at one next time, and each term of a next time is much longer than a claim.
    monkeypatch.setattr("settlement.key_limits._SHORTEST_TURN", 300)
    monkeypatch.setattr("settlement.key_limits._MOST_CATCH_UP", 50)
    limit = Limit("tenant", concurrency=concurrency, rate=rate, per_key=True)
    pace = pace_of(limit)
    chance = random.Random(1)  # noqa: S311 -- not cryptography
    wanted = {f"k{number}": int(min(chance.randint(1, 4), pace.burst)) for number in range(60)}
    rows = [(key, kind) for key in wanted for kind in ("free", "expired", "live") for _ in range(chance.randint(0, 3))]
    chance.shuffle(rows)
    by_id = dict(enumerate(rows, 1))
    elsewhere = chance.choices([*wanted], k=30)
    await publish(site, *(f"{key}/{kind}" for key, kind in rows))
    await site.broker().create(site.broker().limits())
    for kind, seconds in (("expired", -5), ("live", NEVER)):
        set_leases(site, seconds, *(row_id for row_id, row in by_id.items() if row[1] == kind))
    stored = {key: time.time() + chance.choice([-1000, -120, -20]) for key in chance.sample([*wanted], 36)}
    values = ", ".join(f"('limit tenant: started', '{key}', {next_at})" for key, next_at in stored.items())
    site.run(f"INSERT INTO job_limits_keys VALUES {values}")  # noqa: S608
    await publish(site, *(f"{key}/live" for key in elsewhere), job=Job("other", str, fair=True))
    set_leases(site, NEVER, *range(1, len(elsewhere) + 1), table="other")
    prefix = site.backend.choose(sqlite="''", postgres="current_schema() || '.'", mysql="CONCAT(DATABASE(), '.')")
    ((schema,),) = site.run(f"SELECT {prefix}")
    site.run("INSERT INTO job_limits_keys VALUES ('limit tenant: tables', ?, 1e11)", f"{schema}other")

    async with limited_link(site, limit) as link:
        store = link.context.store
        await link.context.connections.queues.execute(Submission(Call(partial(Listing().read, store=store))))
        claim = Call(lambda session: store.claim_keys(session, wanted, ClaimRequest(len(rows))))
        before = time.time()
        await link.context.connections.queues.execute(Submission(claim))
        after = time.time()

    had = Counter(rows)
    taken = Counter(by_id[row.id] for row in claim.result.rows)
    moved = next_times(site)
    for key, count in wanted.items():
        previous = stored.get(key, 0.0)
        use = KeyUse(had[key, "expired"] + had[key, "live"], had[key, "live"], max(previous + pace.step - after, 0))
        allowed = allowance(limit, use._replace(elsewhere=elsewhere.count(key)), count)
        started = min(allowed.expired + min(allowed.fresh, had[key, "free"]), count)
        assert (taken[key, "expired"] + taken[key, "free"], taken[key, "live"]) == (started, 0), key
        if concurrency:  # Otherwise an expired lease keeps no slot, and it does not matter which rows go first.
            assert taken[key, "expired"] == allowed.expired, key
        if started and rate:
            earliest, latest = (pace.latest_start(previous, now, started) for now in (before - 1, after + 1))
            assert earliest - 0.01 <= moved[key] <= latest + 0.01, key
        else:
            assert moved.get(key, 0.0) == pytest.approx(previous, abs=0.01), key


@backends("sqlite lease", long=())
async def test_a_next_time_causes_no_further_poll_once_a_merged_poll_has_found_the_queue_empty(site):
    await add_keys_that_wait(site, 0)
    turns = FairTurns()
    turns.expect("a", time.monotonic())

    async with limited_link(site, HOURLY) as link:
        claim = FairClaim(link.context.store, ClaimRequest(1), turns)
        assert claim.result.again_in is not None
        claim.found_empty()
        assert claim.result.again_in is None


@everywhere
async def test_a_next_time_outlives_the_keys_rows_and_its_worker(site):
    await publish(site, "a/0")
    first = Worker(site, HOURLY)
    async with first.app.open(create=True):
        await until(lambda: not site.bodies())
    await publish(site, "a/1", "b/0")
    second = Worker(site, HOURLY)

    async with second.app.open():
        assert await second.all_that_starts(1) == ["b/0"]


@everywhere
@with_and_without_key
async def test_a_raised_rate_applies_at_once_and_ends_no_slow_down(site, key):
    await publish(site, f"{key}/0", f"{key}/1", "slow/0", "slow/1")
    refusal = RetryAfter(NEVER / 2, counted=False, slow_down=HOURLY)
    before = Worker(site, HOURLY, outcome=lambda each: refusal if each.key == "slow" else None)
    async with before.app.open(create=True) as runtime:
        await runtime.wait_for("work", acked=1, delayed=1)
    after = Worker(site, Limit("tenant", rate=10, per_key=True))

    async with after.app.open():
        assert await after.all_that_starts(1) == [f"{key}/1"]


@everywhere
async def test_a_rate_and_a_slow_down_hold_for_the_longest_keys_that_a_queue_accepts(site):
    # Random text cannot be compressed to fit an index.
    stem = secrets.token_urlsafe(3000)[: site.backend.choose(sqlite=3000, postgres=2670, mysql=254)]
    keys = [f"{stem}{end}" for end in "abc"]
    await publish(site, *(OutgoingMessage(b'"%d"' % n, key=key) for n, key in enumerate(keys * 2)))
    refusal = RetryAfter(NEVER, counted=False, slow_down=HOURLY)
    before = Worker(site, HOURLY, outcome=lambda each: refusal if each.message == "0" else None)
    async with before.app.open(create=True) as runtime:
        await runtime.wait_for("work", acked=2, delayed=1)
        assert await before.all_that_starts() == ["0", "1", "2"]
    after = Worker(site, TWO)

    async with after.app.open():
        assert await after.all_that_starts(2) == ["4", "5"]


@everywhere
@with_and_without_key
async def test_a_dead_workers_slots_stay_taken_until_its_leases_expire_and_then_go_to_its_rows(site, key):
    await publish(site, *(f"{key}/{n}" for n in range(6)))
    set_leases(site, NEVER, 3, 4, 5)  # Its limit was higher.
    worker = Worker(site, TWO, holds=True)

    async with worker.app.open(create=True):
        assert await worker.all_that_starts() == []
        set_leases(site, -5, 3, 4, 5)
        started = await worker.all_that_starts(2)

    assert len(started) == 2
    assert {*started} < {f"{key}/{n}" for n in (2, 3, 4)}


@on_servers
async def test_a_worker_that_has_only_started_keeps_no_key_locked(site):
    await publish(site, "/0")
    await site.broker().create(site.broker().limits())
    worker = Worker(site, TWO)

    async with limited_link(site, TWO), worker.app.open():
        assert await worker.all_that_starts() == ["/0"]


@backends("mariadb lease", "mysql lease", long=())
@pytest.mark.parametrize("limit", [ONE, HOURLY], ids=["concurrency", "rate"])
async def test_a_table_that_ignores_trailing_spaces_keeps_the_limit_and_is_given_its_remedy(site, caplog, limit):
    await publish(site, "a /0", "a/1", "a /2")
    await site.backend.alter("ALTER TABLE work MODIFY partition_key VARCHAR(255) COLLATE utf8mb4_bin")
    before = Worker(site, limit, holds=True)
    async with before.app.open(create=True):
        assert await before.all_that_starts(1) == ["a /0"]

    (remedy,) = {*re.findall(r"ALTER TABLE .*;", caplog.text)}
    await site.backend.alter(remedy)
    site.run("DELETE FROM job_limits_keys")
    caplog.clear()
    after = Worker(site, limit, holds=True)
    async with after.app.open():
        assert await after.all_that_starts(2) == ["a /0", "a/1"]
    assert "ALTER" not in caplog.text


@on_servers
async def test_an_expired_lease_that_cannot_be_taken_over_keeps_its_slot_and_no_more(site):
    await publish(site, *(f"a/{n}" for n in range(4)))
    set_leases(site, -5, 1)
    worker = Worker(site, TWO, holds=True)
    await site.broker().create(site.broker().limits())

    with site.backend.other_transaction() as execute:
        execute("SELECT 1 FROM work WHERE id = 1 FOR UPDATE")
        async with worker.app.open():
            assert await worker.all_that_starts(1) == ["a/1"]


@everywhere
@pytest.mark.parametrize("outcome", [RetryAfter(NEVER, counted=False, slow_down=TWO), RetryAfter(NEVER, slow_down=TWO)])
@with_and_without_key
async def test_a_slow_down_stops_one_key_before_its_slot_is_used_again(site, outcome, key):
    await publish(site, f"{key}/0", f"{key}/1", "b/0", "b/1")
    worker = Worker(site, TWO, concurrency=1, max_attempts=1, outcome=lambda each: None if each.key == "b" else outcome)

    async with worker.app.open(create=True):
        await until(lambda: "b/1" in worker.started)
        assert await worker.all_that_starts(3) == [f"{key}/0", "b/0", "b/1"]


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
        await until(lambda: next_times(site).keys() & {"a", "b", "c", "waits"} == {"waits"})


@everywhere
@pytest.mark.usefixtures("only_one_lap")
async def test_many_keys_at_their_limit_are_searched_once_and_let_a_new_key_in(site, monkeypatch):
    await publish(site, *(f"k{key:02}/{n}" for key in range(40) for n in range(3)))
    set_leases(site, NEVER, *(row for row in range(1, 121) if row % 3))
    pages = record_calls(monkeypatch, KeyTurns, "page_read")
    worker = Worker(site, TWO)

    async with worker.app.open(create=True):
        await until(lambda: any(after is None for _, _, after, *_ in pages))
        assert await worker.all_that_starts() == []

    assert sum(after is None for _, _, after, *_ in pages) == 1


@everywhere
async def test_the_next_time_of_messages_without_a_key_is_shared_by_workers_and_deleted_once_it_has_passed(site):
    await publish(site, "/0", "/1")
    first = Worker(site, HOURLY)
    async with first.app.open(create=True):
        assert await first.all_that_starts(1) == ["/0"]
    second = Worker(site, HOURLY)
    async with second.app.open():
        assert await second.all_that_starts() == []

    site.run("DELETE FROM work")
    site.run("UPDATE job_limits_keys SET next_at = 1")
    third = Worker(site, HOURLY)
    async with third.app.open():
        await third.all_that_starts()
        await until(lambda: "" not in next_times(site))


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
@with_and_without_key
async def test_a_test_does_not_wait_for_a_batch_that_the_limit_keeps_from_filling(site, key):
    app = App(site.broker())
    sizes = []

    @app.handle(WORK, size=10, wait=NEVER, limited_by=BOTH)
    async def handle(deliveries):
        sizes.append(len(deliveries))

    async with app.testing(broker=site.broker()) as test:
        await app.publish_many(WORK, [*(f"{key}/{n}" for n in range(4)), "b/0"], key=key_of)
        await test.finished()

    assert sizes == [3, 2]


@pytest.mark.parametrize("options", [{}, {"ordered": True}])
def test_a_job_that_is_not_fair_is_refused(options):
    app = App(SqlBroker("sqlite:///unused"))

    with pytest.raises(ValueError, match=r"limit 'tenant'.*Job\(…, fair=True\)"):
        app.handle(Job("work", str, **options), limited_by=TWO)(print)
