"""A `Limit` with `per_key=True` that several jobs name, on every database and in memory."""

import random
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from actors import App, Job, Limit
from links.memory import MemoryBroker
from links.sql import SqlBroker, SqlQueue
from links.sql.connections.submissions import Call, Submission
from links.sql.consuming.claims import ClaimRequest
from links.sql.leases.keys.fair import FairClaim
from links.sql.leases.keys.places import Places
from settlement import RetryAfter
from tests.support.keyed_jobs import NEVER, WORK, key_of, publish
from tests.support.limit_reports import Watched
from tests.support.own_tables import everywhere, on_servers
from tests.support.sql_variants import linked
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAGES = Job("pages", str, fair=True)
ONE = Limit("tenant", concurrency=1, per_key=True)
TWO = Limit("tenant", concurrency=2, per_key=True)
PACED = Limit("tenant", concurrency=1, rate=20, per_key=True)
HOURLY = Limit("tenant", rate=1 / NEVER, per_key=True)

with_and_without_key = pytest.mark.parametrize("key", ["a", ""], ids=["key", "no key"])


@pytest.fixture(autouse=True)
def no_missed_turns(monkeypatch):
    """Otherwise a stall of the machine would have messages released, and change what starts."""
    monkeypatch.setattr("settlement.key_limits._GRACE_WITHOUT_RATE", NEVER)


class Fleet:
    """Apps that know only their own jobs. A message that ends in "held" runs until `release` is set."""

    def __init__(self, broker):
        self.broker = broker
        self.started = []
        self.most = Counter()
        self.release = trio.Event()
        self._running = Counter()
        self._chance = random.Random(1)  # noqa: S311 -- not cryptography

    @asynccontextmanager
    async def worker(self, limit, *jobs, **options):
        app = App(self.broker(), grace=0)
        for job in jobs:
            app.handle(job, limited_by=limit, **{"concurrency": 4, **options})(self._handler(limit))
        async with app.open(create=True) as runtime:
            yield Worker(self, app, runtime, jobs[0])

    def _handler(self, limit):
        async def handle(delivery):
            key = delivery.key
            self.started.append(delivery.message)
            self._running[key] += 1
            self.most[key] = max(self.most[key], self._running[key])
            try:
                await trio.sleep(self._chance.random() / 100)
                if delivery.message.endswith("held"):
                    await self.release.wait()
            finally:
                self._running[key] -= 1
            return RetryAfter(NEVER, counted=False, slow_down=limit) if delivery.message.endswith("429") else None

        return handle


class Worker:
    def __init__(self, fleet, app, runtime, job):
        self.runtime = runtime
        self._fleet = fleet
        self._app = app
        self._job = job

    async def publish(self, *texts):
        await self._app.publish_many(self._job, texts, key=key_of)

    async def starts(self, *texts):
        await self.publish(*texts)
        await until(lambda: {*texts} <= {*self._fleet.started})

    async def holds_back(self, text):
        """Publish a message, and check that it has not started after two further turns, each for a new key."""
        await self.publish(text)
        for _ in range(2):
            await self.starts(f"~{trio.current_time()}/marker")
        assert text not in self._fleet.started


async def check_concurrency(fleet):
    texts = [f"{key}/{n}" for key in ("large", "") for n in range(25)] + [f"k{n // 3}/{n}" for n in range(18)]
    async with AsyncExitStack() as stack:
        workers = [
            await stack.enter_async_context(fleet.worker(TWO, *jobs)) for jobs in ([WORK], [PAGES], [WORK, PAGES])
        ]
        async with trio.open_nursery() as nursery:
            for worker, job in zip(workers, ("work", "page"), strict=False):
                nursery.start_soon(worker.starts, *(f"{text} {job}" for text in texts))

    assert max(fleet.most.values()) == fleet.most["large"] == fleet.most[None] == 2
    assert len(fleet.started) == 2 * len(texts)


async def check_a_freed_slot(fleet, key):
    async with fleet.worker(ONE, WORK) as work, fleet.worker(ONE, PAGES) as pages:
        await work.starts(f"{key}/held")
        await pages.holds_back(f"{key}/page")
        fleet.release.set()
        await until(lambda: f"{key}/page" in fleet.started)


async def check_a_wait(fleet, key, limit, text):
    async with fleet.worker(limit, WORK) as work:
        await work.starts(f"{key}/{text}")
        await until(lambda: not work.runtime.ledger("work").in_flight)
    async with fleet.worker(limit, PAGES) as pages:
        await pages.holds_back(f"{key}/page")


async def check_turns(fleet, limit):
    """Each job has a backlog for one key. A worker that frees the slot would always be the first to know."""
    async with fleet.worker(limit, WORK) as work, fleet.worker(limit, PAGES) as pages:
        await work.starts("a/held")
        await work.publish(*["a/work"] * 200)
        await pages.publish(*["a/page"] * 200)
        await pages.starts("b/marker")
        await work.starts("c/marker")  # Turns are counted once each worker knows the other's table.
        before = len(fleet.started)
        fleet.release.set()
        await until(lambda: len(fleet.started) >= before + 20)

    turns = Counter(fleet.started[before : before + 20])
    assert min(turns["a/work"], turns["a/page"]) >= 5, turns


async def check_an_unused_turn(fleet):
    async with fleet.worker(ONE, WORK) as work:
        await work.starts("a/held")
        async with fleet.worker(ONE, PAGES) as pages:
            await pages.holds_back("a/page")
        await work.publish("a/next")
        fleet.release.set()
        await until(lambda: "a/next" in fleet.started)


async def check_a_job_without_the_limit(fleet, expire_list):
    async with fleet.worker(ONE, PAGES) as pages:
        await pages.starts("a/page")
    async with fleet.worker(None, PAGES) as pages:
        await pages.starts("a/held")
        expire_list()
        async with fleet.worker(ONE, WORK) as work:
            await work.starts("a/work")


async def check_the_report(fleet):
    watched = Watched(fleet.broker(), TWO)
    async with fleet.worker(TWO, PAGES) as pages, watched.app.open(create=True):
        await pages.starts("a/held")
        await watched.publish("a/1", "a/2")
        await until(lambda: watched.says("tenant", slots_used=2, keys_full=1, holds_back=True))


async def check_the_harness(broker):
    app = App(broker or MemoryBroker())
    handled = []
    for job in (WORK, PAGES):

        @app.handle(job, size=10, wait=NEVER, limited_by=TWO)
        async def handle(deliveries):
            handled.extend(deliveries)

    async with app.testing(**({"broker": broker} if broker else {})) as test:
        for job in (WORK, PAGES):
            await app.publish_many(job, ["a/1", "a/2", "a/3", "/1", "/2", "/3"], key=key_of)
        await test.finished()
    assert len(handled) == 12


waits = pytest.mark.parametrize(("limit", "text"), [(HOURLY, "work"), (TWO, "429")], ids=["rate", "slow-down"])
contended = pytest.mark.parametrize("limit", [ONE, PACED], ids=["slot", "rate"])


def on(site):
    """Return a fleet whose workers never poll without a reason."""
    return Fleet(lambda: SqlBroker(site.url, poll_interval=NEVER))


@everywhere
async def test_workers_of_two_jobs_reach_each_keys_concurrency_together_and_never_exceed_it(site):
    await check_concurrency(on(site))


@everywhere
@with_and_without_key
async def test_a_slot_that_one_job_frees_goes_to_the_other_without_a_poll(site, key):
    await check_a_freed_slot(on(site), key)


@everywhere
@with_and_without_key
@waits
async def test_a_keys_wait_holds_for_a_job_that_has_not_caused_it(site, key, limit, text):
    await check_a_wait(on(site), key, limit, text)


@everywhere
@contended
async def test_two_jobs_take_turns_at_a_key(site, limit):
    await check_turns(on(site), limit)


@everywhere
async def test_a_job_whose_workers_have_stopped_loses_its_turn(site):
    await check_an_unused_turn(on(site))


@everywhere
async def test_a_job_that_no_longer_names_the_limit_stops_counting(site):
    await check_a_job_without_the_limit(on(site), lambda: site.run("UPDATE job_limits_keys SET next_at = 1"))


@everywhere
async def test_the_report_counts_the_slots_of_all_jobs(site):
    await check_the_report(on(site))


@everywhere
async def test_a_test_does_not_wait_for_a_batch_whose_slots_another_job_holds(site):
    await check_the_harness(site.broker())


@pytest.mark.parametrize(
    ("check", "arguments"),
    [
        (check_concurrency, ()),
        *((check_a_freed_slot, (key,)) for key in ("a", "")),
        (check_a_wait, ("a", HOURLY, "work")),
        (check_a_wait, ("a", TWO, "429")),
        (check_turns, (ONE,)),
        (check_turns, (PACED,)),
        (check_an_unused_turn, ()),
        (check_a_job_without_the_limit, (lambda: None,)),
        (check_the_report, ()),
    ],
)
async def test_the_same_holds_in_memory(check, arguments):
    broker = MemoryBroker()
    await check(Fleet(lambda: broker), *arguments)


async def test_a_test_in_memory_does_not_wait_for_a_batch_whose_slots_another_job_holds():
    await check_the_harness(None)


@everywhere
async def test_a_claim_that_has_not_heard_of_a_listed_table_takes_nothing(site):
    fleet = on(site)
    await publish(site, "first/0")
    await site.broker().create(site.broker().limits())

    async with linked(site.broker().queue(WORK).with_key_limit("work", ONE, "job_limits")) as link:
        await link.receive(1)
        async with fleet.worker(ONE, PAGES) as pages:
            await pages.starts("a/held")
            await publish(site, "a/work")
            claim = Call(lambda session: link.context.store.claim_keys(session, {"a": 1}, ClaimRequest(1)))
            await link.context.connections.queues.execute(Submission(claim))

    assert not claim.result.rows


@on_servers
@with_and_without_key
@pytest.mark.parametrize("change", ["slot taken", "table listed"])
async def test_a_job_looks_again_without_a_poll_if_another_comes_between_its_search_and_its_claim(
    site, monkeypatch, key, change
):
    fleet = on(site)
    async with fleet.worker(ONE, PAGES) as pages:
        await pages.starts("b/page")
    await publish(site, f"{key}/page", job=PAGES)
    await publish(site, f"{key}/work")
    if change == "slot taken":
        interference = "UPDATE pages SET locked_until = due + INTERVAL '1' DAY"
    else:
        site.run("UPDATE job_limits_keys SET queue = 'hidden' WHERE queue = 'limit tenant: tables'")
        interference = "UPDATE job_limits_keys SET queue = 'limit tenant: tables' WHERE queue = 'hidden'"
    serve_keys = FairClaim._serve_keys
    claimed = []

    async def serve_keys_too_late(claim, session, keys):
        if not claimed:
            site.run(interference)
        await serve_keys(claim, session, keys)
        claimed.append(len(claim.search.rows))

    monkeypatch.setattr(FairClaim, "_serve_keys", serve_keys_too_late)
    async with fleet.worker(ONE, WORK):
        await until(lambda: claimed)
        site.run("DELETE FROM pages")
        await until(lambda: f"{key}/work" in fleet.started)

    assert claimed[0] == 0


@on_servers
async def test_a_claim_waits_for_the_lock_that_a_claim_in_the_other_table_has_on_its_key(site):
    """That claim may be about to commit a lease. Every release takes this lock, whatever the table's collation."""
    fleet = on(site)
    await publish(site)
    if site.backend.mysql:
        await site.backend.alter("ALTER TABLE work MODIFY partition_key VARCHAR(255) COLLATE utf8mb4_bin")
    async with fleet.worker(ONE, WORK) as work:
        await work.starts("b/work")
    await publish(site, "a/work")
    name = "CONCAT(DATABASE(), '.work::', HEX(WEIGHT_STRING(partition_key)))"
    lock = site.backend.choose(
        postgres="pg_advisory_xact_lock(hashtextextended('a', hashtextextended('work'::regclass::oid::text, 0)) + 31)",
        mysql=f"GET_LOCK(CONCAT('trio-settlement.', LEFT(SHA2({name}, 256), 40)), 0)",
    )

    async with fleet.worker(ONE, PAGES) as pages:
        with site.backend.other_transaction() as execute:
            execute(f"SELECT {lock} FROM work WHERE partition_key = 'a'")  # noqa: S608
            await pages.holds_back("a/page")
        await until(lambda: "a/page" in fleet.started)


@everywhere
async def test_a_table_stays_listed_for_as_long_as_its_job_runs(site, monkeypatch):
    monkeypatch.setattr("links.sql.leases.keys.listing._BETWEEN_RENEWALS", 0)
    async with on(site).worker(ONE, PAGES, concurrency=1, lease=3) as pages:
        await pages.starts("a/held")
        site.run("UPDATE job_limits_keys SET next_at = 1")
        await until(lambda: site.run("SELECT 1 FROM job_limits_keys WHERE next_at > 1"))


@everywhere
async def test_an_expired_lease_of_another_job_holds_no_slot(site):
    fleet = on(site)
    async with fleet.worker(ONE, PAGES) as pages:
        await pages.starts("b/page")
    await publish(site, "a/page", job=PAGES)
    site.run("UPDATE pages SET locked_until = due")

    async with fleet.worker(ONE, WORK) as work:
        await work.starts("a/work")


@everywhere
async def test_a_job_goes_on_when_the_other_jobs_table_is_dropped_and_counts_it_again_when_it_is_back(site):
    fleet = on(site)
    async with fleet.worker(ONE, WORK) as work:
        async with fleet.worker(ONE, PAGES) as pages:
            await pages.starts("a/page")
            await work.starts("a/before")
        await site.backend.alter("DROP TABLE pages")
        await work.starts("a/after")
        assert not work.runtime.health().degraded

        async with fleet.worker(ONE, PAGES) as pages:
            await pages.starts("a/held")
            await work.holds_back("a/again")


@on_servers
async def test_a_running_job_keeps_its_lease_and_is_settled_while_the_other_jobs_table_is_locked(site, monkeypatch):
    monkeypatch.setattr(SqlQueue, "renewal", lambda _: 0.25)  # The lease then outlasts a stall of two seconds.
    fleet = on(site)
    async with fleet.worker(TWO, PAGES) as pages:
        await pages.starts("b/page")
    async with fleet.worker(TWO, WORK, lease=3) as work:
        await work.starts("a/held")
        with site.backend.other_transaction() as execute:
            execute(site.backend.choose(postgres="LOCK TABLE pages", mysql="LOCK TABLES pages WRITE"))
            await work.publish("a/next")
            await trio.sleep(4)  # longer than the lease
            fleet.release.set()
            await work.runtime.wait_for("work", acked=1, within=10)
        await work.runtime.wait_for("work", acked=2)

    assert fleet.started == ["b/page", "a/held", "a/next"]


def test_the_pauses_grow_while_a_key_is_missed_and_are_short_again_in_a_later_race():
    places = Places()
    times = [0.0]
    for _ in range(30):
        times.append(places.missed(["a"], (), times[-1])["a"])
    assert (times[1] - times[0], times[-1] - times[-2]) == (1 / 64, 1 / 4)
    assert places.missed(["a"], (), 60.0) == {"a": 60 + 1 / 64}
