"""The edges of a lease that outlives its connection. tests/promises checks the rule itself."""

import math
from itertools import count
from urllib.parse import urlsplit

import pytest
import trio

from actors import App, Job, connected
from links.errors import LinkRefused
from links.sql import Lease, SqlBroker, SqlQueue, Table, transaction
from links.sql.connections.executor import Executor
from links.sql.connections.pool import Pool
from links.sql.connections.transaction_pool import TransactionPool
from links.sql.consuming.outages import FORGIVEN, wait_until
from links.sql.leases.claims import Claim
from links.sql.leases.lost_claims import LostClaims
from links.sql.leases.writes import Extend, Settle
from links.sql.model.session import Disconnected, Failure, StatementFailed
from links.sql.model.timing import TIMING
from settlement import DeadLetter
from tests.support.faulty_network import faulty_network
from tests.support.sql_links import attached, bodies
from tests.support.sql_variants import backends, set_schema_check_interval, settle, shorten_retry_delays
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow
on_servers = backends("postgres lease", "mariadb lease", "mysql lease")


def leased_job(broker, lease):
    return Job("work", int, source=broker.queue(Table.standard("work"), claim=Lease(lease)))


def is_disconnected(runtime):
    return any(problem.operation == "the connection" for problem in runtime.health().problems)


def has_expired_lease(site):
    now = site.backend.choose(postgres="now()", mysql="UTC_TIMESTAMP(6)")
    return site.run(f"SELECT 1 FROM work WHERE locked_until < {now}")  # noqa: S608 -- a constant


def lose_the_reply_to_a_renewal(network, monkeypatch):
    """Let the next renewal commit, and begin an outage before the worker has learnt its result."""
    write = Extend._write
    token = trio.lowlevel.current_trio_token()

    async def lose_the_reply(self, session, batch):
        monkeypatch.setattr(Extend, "_write", write)
        await write(self, session, batch)
        token.run_sync_soon(network.refuse)
        token.run_sync_soon(network.cut)
        while True:
            await session.execute("SELECT 1")

    monkeypatch.setattr(Extend, "_write", lose_the_reply)


@on_servers
@pytest.mark.parametrize("lease", ["valid", "expired"])
async def test_an_outcome_is_settled_after_a_renewal_whose_reply_was_lost(site, monkeypatch, lease):
    """The renewal has changed the token, and the handler ends before another renewal could find that out."""
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    shorten_retry_delays(monkeypatch)
    release = trio.Event()
    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        broker = SqlBroker(network.url(site.url), poll_interval=PATIENCE)
        job = leased_job(broker, 600)
        renewals = iter([1.0])
        monkeypatch.setattr(job.source, "renewal", lambda: next(renewals, 200.0))
        monkeypatch.setattr("actors.delivery.lease_keeper._RETRY_INTERVAL", 200.0)
        app = App(broker)
        lose_the_reply_to_a_renewal(network, monkeypatch)

        @app.handle(job)
        async def work(_delivery):
            await release.wait()

        async with app.open(create=True) as runtime:
            await app.publish(job, 1)
            await until(lambda: is_disconnected(runtime))
            if lease == "expired":
                site.run("UPDATE work SET locked_until = '2001-01-01 00:00:00'")
            release.set()
            network.admit()
            await runtime.wait_for("work", acked=1, in_flight=0, within=PATIENCE)
    assert (runtime.ledger("work").received, site.bodies()) == (1, [])


@on_servers
@pytest.mark.parametrize("outage_ends", ["after the cancellation", "after the renewed lease"])
async def test_a_job_that_is_cancelled_after_a_renewal_whose_reply_was_lost_uses_no_attempt(
    site, monkeypatch, outage_ends
):
    """The renewal has changed the token, so the row cannot be released with the one that the worker knows."""
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    monkeypatch.setattr(TIMING, "reconnect_interval", 0.1)
    monkeypatch.setattr("links.sql.leases.lost_claims._LAST_PART", 0.3)  # for a busy machine
    attempts = []
    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        app = App(SqlBroker(network.url(site.url)))
        job = Job("work", int)
        lose_the_reply_to_a_renewal(network, monkeypatch)

        @app.handle(job, concurrency=1, lease=3)  # A busy job has no claim under way, which could be lost too.
        async def work(delivery):
            try:
                if not attempts:
                    await trio.sleep_forever()
            finally:
                attempts.append(delivery.attempt)

        async with app.open(create=True):
            await app.publish(job, 1)
            await until(lambda: attempts)
            if outage_ends == "after the renewed lease":
                await until(lambda: has_expired_lease(site))
            network.admit()
            await until(lambda: not site.bodies())
    assert attempts == [1, 1]


@on_servers
async def test_a_row_that_was_claimed_ahead_is_delivered_after_an_outage(backend, monkeypatch):
    """A full limit leaves a link with such rows. Their timer starts anew at the moment when the broker is up again."""
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    backend.add(b"settled", b"claimed ahead", b"waiting")
    async with faulty_network("127.0.0.1", urlsplit(backend.tables.url).port) as network:
        broker = SqlBroker(network.url(backend.tables.url))
        queue = broker.queue(backend.table(), claim=Lease(600))
        async with connected(broker), attached(queue) as link, trio.open_nursery() as nursery:
            nursery.start_soon(link.until_broken)
            assert await settle(link, await link.receive(1)) == [None]
            assert [row["locked_until"] is not None for row in backend.rows()] == [True, False]

            network.refuse()
            network.cut()
            broker.database.probe()
            await broker.database.connections.closing.wait()
            network.admit()
            await broker.until_up(after=1)

            received = await link.receive(1)
            assert (bodies(received), received[0].delivery.attempt) == ([b"claimed ahead"], 1)
            assert await settle(link, received) == [None]
            nursery.cancel_scope.cancel()


@on_servers
@pytest.mark.parametrize("outage", ["none", "longer than the lease"])
@pytest.mark.parametrize("claim", ["alone", "with a settlement"])
async def test_a_claim_whose_reply_is_lost_uses_no_attempt_and_spares_other_workers(site, monkeypatch, claim, outage):
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    monkeypatch.setattr("links.sql.leases.lost_claims._LAST_PART", 0.3)  # for a busy machine
    if outage == "none":
        # The other worker's row is spared only if it is renewed within 2.1 s, which must hold despite a stall.
        monkeypatch.setattr(SqlQueue, "renewal", lambda _: 0.2)
    job = Job("work", str)
    calls = []
    release = trio.Event()
    token = trio.lowlevel.current_trio_token()

    async def work(delivery):
        calls.append((delivery.message, delivery.attempt))
        if delivery.message == "the other worker's":
            await release.wait()

    def loses_the_reply(run):
        async def lossy(self, session):
            await run(self, session)
            claiming = self if claim == "alone" else self.claim
            if claiming and any(row.payload == b'"lost"' for row in claiming.search.rows) and not lost:
                lost.append(True)
                claiming.reset()
                self.claimed = False
                if outage != "none":
                    token.run_sync_soon(network.refuse)
                token.run_sync_soon(network.cut)
                while True:
                    await session.execute("SELECT 1")

        return lossy

    lost = []
    operation = Claim if claim == "alone" else Settle
    monkeypatch.setattr(operation, "run", loses_the_reply(operation.run))
    other = App(site.broker())
    other.handle(job, concurrency=1, lease=3 if outage == "none" else PATIENCE)(work)
    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network, other.open(create=True):
        await other.publish(job, "the other worker's")
        await until(lambda: calls)
        await other.publish_many(job, ["lost"] if claim == "alone" else ["first", "lost"])
        app = App(SqlBroker(network.url(site.url)))
        app.handle(job, concurrency=1, lease=3)(work)
        async with app.open():
            await until(lambda: lost)
            if outage != "none":
                await until(lambda: has_expired_lease(site))
                network.admit()
            await until(lambda: calls[-1][0] == "lost")
            release.set()
            await until(lambda: not site.bodies())
    assert [call for call in calls if call[0] != "first"] == [("the other worker's", 1), ("lost", 1)]


@backends("postgres lease", "mariadb lease")
@pytest.mark.parametrize("failing", ["_find", "_release"])
async def test_a_lost_claim_that_cannot_be_undone_is_logged_once(site, monkeypatch, caplog, failing):
    monkeypatch.setattr("links.sql.leases.lost_claims._LAST_PART", 0.3)  # for a busy machine
    token = trio.lowlevel.current_trio_token()
    run = Claim.run
    attempts = []

    async def lose_the_reply(self, session):
        await run(self, session)
        if self.search.rows:
            monkeypatch.setattr(Claim, "run", run)
            self.reset()
            token.run_sync_soon(network.cut)
            while True:
                await session.execute("SELECT 1")

    async def fail(*arguments):
        await arguments[-1].execute("SELECT no_such_function()")

    monkeypatch.setattr(Claim, "run", lose_the_reply)
    monkeypatch.setattr(LostClaims, failing, fail)
    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        app = App(SqlBroker(network.url(site.url), poll_interval=0.1))
        job = Job("work", int)

        @app.handle(job, lease=2)
        async def work(delivery):
            attempts.append(delivery.attempt)

        async with app.open(create=True):
            await app.publish(job, 1)
            await until(lambda: attempts)
    assert attempts == [2]
    (line,) = [each for each in caplog.messages if "may have used an attempt" in each]
    assert "no_such_function" in line


@backends("postgres lease")
async def test_a_release_that_keeps_failing_while_claims_succeed_is_reported_and_uses_no_attempt(site):
    app = App(SqlBroker(site.url, poll_interval=0.1))
    job = Job("work", str)
    calls = []

    @app.handle(job, lease=1)
    async def work(delivery):
        calls.append((delivery.message, delivery.attempt))
        if len(calls) == 1:
            await trio.sleep_forever()

    def problems():
        return {problem.operation: problem.cause for problem in runtime.health().problems}

    async with app.open(create=True) as runtime:
        # A leased row can be neither renewed nor released, so its handler is cancelled.
        body = "BEGIN RAISE insufficient_privilege USING MESSAGE = 'not today'; END"
        site.run(f"CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
        when = "FOR EACH ROW WHEN (OLD.locked_until IS NOT NULL)"
        site.run(f"CREATE TRIGGER veto BEFORE UPDATE ON work {when} EXECUTE FUNCTION veto()")
        await app.publish(job, "first")
        await until(lambda: "releasing rows" in problems())
        await until(lambda: site.run("SELECT 1 FROM work WHERE locked_until < now()"))
        await app.publish(job, "second")
        await runtime.wait_for("work", acked=1, within=PATIENCE)
        assert "row 1: not today" in problems()["releasing rows"]

        await site.backend.drop_trigger()
        await runtime.wait_for("work", acked=2, within=PATIENCE)
        await until(lambda: not problems())
    assert calls == [("first", 1), ("second", 1), ("first", 1)]


@on_servers
async def test_an_attempt_to_reconnect_that_hangs_does_not_hold_up_the_next_even_if_that_is_slow(site, monkeypatch):
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    monkeypatch.setattr(TIMING, "next_attempt", 0.5)
    monkeypatch.setattr(TIMING, "statement", 2 * PATIENCE)
    monkeypatch.setattr("links.sql.connections.executor._FURTHER_ATTEMPTS", 100)  # for a busy machine
    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        url = network.url(site.url)
        broker = SqlBroker(f"{url}{'&' if '?' in url else '?'}connect_timeout={2 * PATIENCE:.0f}")
        app = App(broker)
        job = leased_job(broker, 30)

        @app.handle(job)
        async def work(_delivery):
            await trio.lowlevel.checkpoint()

        async with app.open(create=True) as runtime:
            network.refuse()
            network.cut()
            await until(lambda: is_disconnected(runtime))
            network.freeze()
            network.admit()
            await until(lambda: network.open)
            network.silence()
            hanging = network.connections
            # Only attempts that have outlasted the start of a later one get an answer.
            await until(lambda: network.connections > hanging + 2)
            network.refuse()
            max(network.open, key=lambda connection: connection.number).silent = True
            network.thaw()
            await until(lambda: not is_disconnected(runtime))


async def test_a_refusal_at_the_time_limit_of_a_reconnect_is_not_raised_as_a_group():
    """The executor would take a group for a bug, and close the links of its broker."""

    async def refuse_at_the_limit():
        await trio.lowlevel.checkpoint()
        limit.cancel()
        raise LinkRefused("read-only")

    executor = Executor("database", Pool(refuse_at_the_limit, keep=1), None, bool, reconnects=True)
    with trio.CancelScope() as limit:
        await executor.open(after_loss=True)
    assert limit.cancelled_caught


@backends("sqlite lease")
async def test_a_message_whose_lease_can_never_be_renewed_uses_its_attempts_in_the_end(site, monkeypatch):
    async def refuse(*_):
        raise StatementFailed("no renewal", Failure.TRANSIENT)

    monkeypatch.setattr(Extend, "_write", refuse)
    broker = site.broker()
    app = App(broker)
    job = leased_job(broker, 0.6)
    attempts = []

    @app.handle(job)
    async def work(delivery):
        attempts.append(delivery.attempt)
        if delivery.attempt == 1:
            await trio.sleep_forever()

    async with app.open(create=True) as runtime:
        await app.publish(job, 1)
        await runtime.wait_for("work", acked=1, within=PATIENCE)
    assert attempts == [1, 1, 1, 2]


@backends("lease")
async def test_only_dead_letters_wait_while_their_table_lacks_a_column(site, monkeypatch):
    set_schema_check_interval(monkeypatch, 0.05)
    shorten_retry_delays(monkeypatch)
    app = App(site.broker())
    job = Job("work", str)
    started = []
    release = trio.Event()

    @app.handle(job, concurrency=3)
    async def work(delivery):
        started.append(delivery.message)
        await release.wait()
        return DeadLetter("bad") if delivery.message == "bad" else None

    async with app.open(create=True) as runtime:
        await app.publish_many(job, ["good", "bad"])
        await until(lambda: len(started) == 2)
        site.run("ALTER TABLE work ADD COLUMN note varchar(10)")
        site.run("UPDATE work SET note = 'kept'")
        await until(lambda: not runtime.health().ready)
        release.set()
        await runtime.wait_for("work", acked=1, within=PATIENCE)
        await until(lambda: any(problem.operation == "settling" for problem in runtime.health().problems))

        site.run("ALTER TABLE dead_work ADD COLUMN note varchar(10)")
        await runtime.wait_for("work", dead_lettered=1, within=PATIENCE)
        await until(lambda: not runtime.health().degraded)
    assert sorted(started) == ["bad", "good"]
    assert site.run("SELECT note FROM dead_work") == [("kept",)]


@on_servers
@pytest.mark.parametrize("outage", ["short", "longer than its time limit"])
async def test_a_handler_that_reaches_its_transaction_in_an_outage_waits(site, monkeypatch, caplog, outage):
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    shorten_retry_delays(monkeypatch)
    site.run("CREATE TABLE effects (attempt integer)")
    calls = []
    has_worked = trio.Event()
    refusals = []
    limits = []

    def lift_the_limit(now, deadline):
        """Once the wait is set to end before the time limit, a stall must not let that limit overtake it."""
        end = wait_until(now, deadline)
        if end < deadline:
            limits[-1].deadline = math.inf
        return end

    monkeypatch.setattr("links.sql.database.wait_until", lift_the_limit)
    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        app = App(SqlBroker(network.url(site.url)))
        job = Job("work", int)

        @app.handle(job, lease=600, max_attempts=1)
        async def work(delivery):
            calls.append(delivery.attempt)
            await has_worked.wait()
            is_hurried = outage != "short" and len(calls) == 1
            with trio.fail_after(2 if is_hurried else math.inf) as limit:
                limits.append(limit)
                async with transaction(delivery) as connection:
                    await connection.execute("INSERT INTO effects VALUES (%s)", [delivery.attempt])

        take = TransactionPool.take

        async def note_refusals(self, borrower, begin):
            try:
                return await take(self, borrower, begin)
            except Disconnected as error:
                refusals.append(error)
                raise

        monkeypatch.setattr(TransactionPool, "take", note_refusals)
        async with app.open(create=True) as runtime:
            await app.publish(job, 1)
            await until(lambda: calls)
            network.refuse()
            network.cut()
            has_worked.set()
            await until(lambda: refusals and is_disconnected(runtime))
            if outage != "short":
                await until(lambda: "cannot begin the handler transaction" in caplog.text)
            network.admit()
            await runtime.wait_for("work", acked=1, in_flight=0, within=PATIENCE)
    assert calls == ([1] if outage == "short" else [1, 1])
    assert site.run("SELECT attempt FROM effects") == [(1,)]


@on_servers
@pytest.mark.parametrize("lose", ["request", "reply"])
@pytest.mark.parametrize("size", [1, 2], ids=["alone", "batch"])
async def test_a_cut_at_each_round_trip_of_a_commit_has_one_effect_and_uses_no_attempt(site, monkeypatch, lose, size):
    """The lease is so long that a job which waited for its end would fail the test."""
    monkeypatch.setattr(TIMING, "reconnect_interval", 0.0)
    monkeypatch.setattr(TIMING, "lost_session", -1.0)  # the requests that end old sessions would be counted too
    monkeypatch.setattr("links.errors.RolledBack.delay", 0.05)
    site.run("CREATE TABLE effects (number integer, attempt integer)")
    requests = {}

    def disarm():
        network.to_server.on_data = network.to_client.on_data = lambda: None

    def cut():
        disarm()
        network.cut()

    def cut_at_reply():
        network.to_client.on_data = cut

    async def work(argument):
        deliveries = [argument] if size == 1 else argument
        number = deliveries[0].message
        async with transaction(argument) as connection:
            for each in deliveries:
                await connection.execute("INSERT INTO effects VALUES (%s, %s)", [number, each.attempt])
        if number not in requests:
            remaining = requests[number] = count(-number)
            fault = cut if lose == "request" else cut_at_reply
            network.to_server.on_data = lambda: next(remaining) or fault()

    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        app = App(SqlBroker(network.url(site.url), poll_interval=600, listen_notify=False))
        job = Job("work", int)
        app.handle(job, lease=600, max_attempts=1, concurrency=1, **({"size": size} if size > 1 else {}))(work)
        async with app.open(create=True) as runtime:
            for number in range(20):
                await app.publish_many(job, [number] * size)
                await until(lambda: not site.bodies() and not runtime.ledger("work").in_flight)
                disarm()
                if next(requests[number]) <= 0:
                    break
            else:
                pytest.fail("every commit was cut")
    expected = [(number, 1) for number in requests for _ in range(size)]
    assert site.run("SELECT number, attempt FROM effects ORDER BY number") == expected
    assert len(requests) > 1


@backends("postgres lease")
async def test_a_commit_that_always_ends_its_connection_uses_an_attempt_in_the_end(site):
    site.run("CREATE TABLE effects (attempt integer)")
    site.run(
        "CREATE FUNCTION end_session() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); RETURN NULL; END'"
    )
    site.run(
        "CREATE CONSTRAINT TRIGGER end_session AFTER INSERT ON effects INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION end_session()"
    )
    app = App(site.broker())
    job = Job("work", int)
    attempts = []

    @app.handle(job, lease=600)
    async def work(delivery):
        attempts.append(delivery.attempt)
        async with transaction(delivery) as connection:
            await connection.execute("INSERT INTO effects VALUES (%s)", [delivery.attempt])

    async with app.open(create=True) as runtime:
        await app.publish(job, 1)
        await runtime.wait_for("work", unknown=FORGIVEN + 1, within=PATIENCE)
        site.run("UPDATE work SET locked_until = '2001-01-01 00:00:00'")
        await until(lambda: 2 in attempts)
    assert attempts.count(1) == FORGIVEN + 1
    assert site.run("SELECT attempt FROM effects") == []
