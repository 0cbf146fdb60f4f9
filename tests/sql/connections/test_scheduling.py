"""A seeded simulation of an executor on a server with tables, locks, pauses, lost connections and cancellations.

The executor, its scheduler and its shared transactions are the real ones. The server is a model with a virtual clock.
As on PostgreSQL, a statement waits for a lock for as long as its limits allow, and an error skips the rest of its round
trip. tests/sql/contract/test_many_jobs.py checks the same promises on real servers.
"""

import math
import random
from collections import Counter
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from links.sql.connections.executor import Executor
from links.sql.connections.pool import Pool
from links.sql.connections.runner import Runner
from links.sql.connections.scheduling import MAX_CONNECTIONS
from links.sql.connections.submissions import Submission
from links.sql.model.operation import Lane, Merged, Operation
from links.sql.model.session import Disconnected, Failure, Result, Row, Session, StatementFailed
from links.sql.model.timing import TIMING

pytestmark = pytest.mark.slow


ROUND_TRIP = 0.002
TABLES = [f"table_{number}" for number in range(12)]
LIMIT = 6.0
SOON = 1.0
"""The most that a fault may delay a call which it does not concern, or no longer concerns."""


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    monkeypatch.setattr(TIMING, "statement", LIMIT)
    monkeypatch.setattr("links.sql.connections.batches.monotonic", trio.current_time)


class Server:
    def __init__(self):
        self.faults = {}
        """The start and end of each lock, by its table or row, and of the "pause"."""
        self.committed, self.sessions, self.commits, self.round_trips = [], [], 0, 0
        self.travels, self.losses = 0, ()
        """How many requests, replies and lock waits there have been, and in which of them the connection is lost."""

    def remaining(self, fault):
        start, end = self.faults.get(fault, (0, 0))
        return end - trio.current_time() if start <= trio.current_time() < end - 1e-9 else 0

    async def connect(self):
        await trio.sleep(5 * ROUND_TRIP)
        self.sessions.append(session := ModelSession(self))
        assert sum(not each.closed for each in self.sessions) <= MAX_CONNECTIONS + 1  # a new one may turn out spare
        return Runner(session)


class ModelSession(Session):
    begin, blocking, closed, in_transaction = "BEGIN", False, False, False

    def __init__(self, server):
        self.server, self.written = server, []

    async def open(self): ...

    def close(self):
        self.closed, self.in_transaction = True, False

    async def sleep(self, duration):
        await trio.sleep(duration)

    async def execute(self, sql, parameters):
        return (await self.batch((sql, parameters)))[0]

    async def send_together(self, requests):
        return await self.batch(*(each for request in requests for each in request.statements))

    async def rollback(self):
        if self.in_transaction:
            await self.batch("ROLLBACK")

    async def is_locked(self, table):
        await self.batch()
        return bool(self.server.remaining(table))

    async def travel(self, seconds):
        await trio.sleep(seconds)
        self.server.travels += 1
        if self.server.travels in self.server.losses:
            self.close()
        if self.closed:
            raise Disconnected("lost")

    async def batch(self, *statements):
        self.server.round_trips += 1
        self.completed = 0
        await self.travel(ROUND_TRIP / 2 + self.server.remaining("pause"))
        for statement in statements:
            if isinstance(statement, str):
                self.in_transaction = statement == "BEGIN"
            else:
                await self.write(statement[1]["calls"])
            if not self.in_transaction:
                if statement != "ROLLBACK":
                    self.server.committed += self.written
                    self.server.commits += 1
                self.written = []
            self.completed += 1
        await self.travel(ROUND_TRIP / 2)
        return [Result((), 0) if isinstance(each, str) else Result(each[1]["calls"], 0) for each in statements]

    async def write(self, calls):
        for call in calls:
            if wait := self.server.remaining(call.lane.table) or self.server.remaining(call.lane.row):
                await self.travel(min(wait, self.limits.lock))
                if wait > self.limits.lock:
                    raise self._failed("locked", Failure.LOCK_TIMEOUT)
            if call.kind == "bad":
                raise StatementFailed("bad")
        self.written += calls


class Write(Operation):
    """Writes itself. The kinds differ in their round trips, and in what they can share."""

    def __init__(self, table, kind="plain", key=None):
        self.kind, self.ended_at, self.cancelled_at = kind, math.inf, math.inf
        self.lane = Lane(
            table,
            max_connections=3,
            merge_keys=((table, key is None),) if kind in ("plain", "bad") else (),
            sharing_key=None if kind == "alone" else table,
            row=None if key is None else Row(table, (("key", key),)),
        )

    async def run(self, session):
        if self.kind == "undoes":
            async with session.atomic(discard=True):
                await session.execute("write", {"calls": [self]})
        async with session.atomic() if self.kind == "transaction" else nullcontext():
            assert (await session.execute("write", {"calls": [self]})).rows == [self]

    async def run_merged(self, session, operations):
        try:
            assert (await session.execute("write", {"calls": operations})).rows == operations
        except StatementFailed:
            return Merged()
        return Merged(operations)

    async def call(self, executor, at=0.0, patience=math.inf):
        await trio.sleep_until(at)
        self.submission = Submission(self, self.lane)
        with trio.move_on_after(patience) as scope:
            await executor.execute(self.submission)
        if scope.cancelled_caught:
            self.cancelled_at = trio.current_time()
        await self.submission.done.wait()
        self.ended_at = trio.current_time()


@asynccontextmanager
async def serving(server):
    executor = Executor("model", Pool(server.connect, 1), None, lambda: None, reconnects=True)
    await executor.open()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(executor.run)
        try:
            with trio.fail_after(100):  # noqa: ASYNC100 -- the checkpoints are in the caller's block
                yield executor
        finally:
            executor.abort(trio.current_time())


def add_faults(rng, server):
    rows = [Row(table, (("key", key),)) for table in TABLES for key in range(10)]
    for lock in (*rng.sample(TABLES, rng.choice([0, 1, 8])), *rng.sample(rows, rng.choice([0, 3, 60]))):
        start = rng.choice([0, rng.uniform(0, 3)])
        server.faults[lock] = start, start + rng.choice([0.02, 0.3, 3, 20])
    if rng.random() < 0.3:
        server.faults["pause"] = 1.0, 2.0


async def random_calls(rng, executor):
    calls = []
    async with trio.open_nursery() as nursery:
        for _ in range(40):
            at, tables = rng.uniform(0, 4), rng.sample(TABLES, rng.choice([1, 12]))
            for _ in range(rng.choice([1, 3, 25])):
                (kind,) = rng.choices(["plain", "transaction", "alone", "undoes", "bad"], [30, 8, 1, 1, 1])
                calls.append(call := Write(rng.choice(tables), kind, rng.choice([None, rng.randrange(10)])))
                at += 1e-6  # so that their order does not depend on trio's
                nursery.start_soon(call.call, executor, at, rng.choice([math.inf] * 8 + [0.001, 1, 3]))
    return sorted(calls, key=lambda call: call.submission.number)


def check_results_are_true(server, calls):
    counts = Counter(server.committed)
    for call in calls:
        if call.submission.uncertain:
            assert counts[call] <= 1
        else:
            assert counts[call] == (call.submission.error is None)


def free_from(server, call, since):
    """Return when the last fault ended that the call could meet."""
    periods = [server.faults[each] for each in (call.lane.table, call.lane.row, "pause") if each in server.faults]
    return max([since, *(end for start, end in periods if start < call.ended_at)])


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.every_case
async def test_a_fault_delays_only_the_calls_that_meet_it_and_only_while_it_lasts(seed, autojump_clock):
    rng, server = random.Random(seed), Server()  # noqa: S311 -- seeded
    add_faults(rng, server)
    paused = 1.0 if "pause" in server.faults else 0.0
    async with serving(server) as executor:
        calls = await random_calls(rng, executor)
        check_results_are_true(server, calls)
        for call in calls:
            submitted = call.submission.created_at
            free = free_from(server, call, submitted)
            assert call.ended_at <= free + SOON
            assert call.ended_at <= submitted + LIMIT + SOON + paused
            assert call.ended_at <= call.cancelled_at + SOON + paused
            if call.kind != "bad" and call.cancelled_at == math.inf and free < submitted + LIMIT - SOON:
                assert call.submission.error is None

        await trio.sleep_until(30)
        await check_batches_are_full(server, executor, TABLES)


async def check_batches_are_full(server, executor, tables):
    before = server.commits
    async with trio.open_nursery() as nursery:
        for number in range(600):
            nursery.start_soon(Write(tables[number % len(tables)]).call, executor)
    assert server.commits - before <= 4  # the first call does not wait for others


@pytest.mark.parametrize("fault", ["pause", TABLES[1]])
async def test_the_backlog_of_a_fault_is_written_in_full_batches(fault, autojump_clock):
    server = Server()
    server.faults[fault] = 0.0, 1.0
    async with serving(server) as executor:
        await check_batches_are_full(server, executor, TABLES[1:2])


@pytest.mark.parametrize("place", range(3))
@pytest.mark.every_case
async def test_a_row_that_is_always_in_demand_is_won_beside_others_that_stay_locked(place, autojump_clock, monkeypatch):
    """Each try joins a queue on the server that takes a second and a half."""
    monkeypatch.setattr(TIMING, "statement", 30.0)
    server, calls = Server(), [Write(TABLES[1], key=key) for key in range(3)]
    server.remaining = lambda lock: 1.5 if lock == calls[place].lane.row else 600 * isinstance(lock, Row)
    async with serving(server) as executor, trio.open_nursery() as nursery:
        for number, call in enumerate(calls):
            nursery.start_soon(call.call, executor, 1 + number * 1e-6)
    assert server.committed == [calls[place]]


async def test_the_servers_lock_timeout_fails_only_the_calls_whose_rows_are_locked(autojump_clock, monkeypatch):
    monkeypatch.setattr(ModelSession, "lock_timeout", (0.1, "lock timeout"))
    server, calls = Server(), [Write(TABLES[1], key=key) for key in range(100)]
    server.faults = {call.lane.row: (0, 600) for call in calls[::2]}
    async with serving(server) as executor, trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call.call, executor)
    assert {*server.committed} == {*calls[1::2]}
    assert all("due to lock timeout" in str(call.submission.error) for call in calls[::2])


@pytest.mark.parametrize("place", [0, 1], ids=["leading", "joining"])
@pytest.mark.every_case
async def test_a_call_does_not_overtake_a_cancelled_one_for_its_key_on_a_stalled_connection(place, autojump_clock):
    server = Server()
    server.remaining = lambda fault: 1.5 if fault == "pause" and server.round_trips == 1 else 0
    cancelled = Write(TABLES[1], key="same")
    following = Write(TABLES[1], key="same")
    unrelated = Write(TABLES[1], key="other")
    async with serving(server) as executor, trio.open_nursery() as nursery:
        nursery.start_soon(cancelled.call, executor, 1.0, 0.01)
        nursery.start_soon(unrelated.call, executor, 1.15)
        nursery.start_soon(following.call, executor, 1.1 + place / 10)
    assert server.committed == [unrelated, cancelled, following]


async def test_a_call_that_gives_up_on_a_lock_does_not_deny_what_a_lost_connection_has_written(autojump_clock):
    server = Server()
    call = Write(TABLES[1], key=1)
    call.resume = lambda: True
    server.losses = [2]  # the first reply
    server.remaining = lambda lock: 600 if server.committed and lock == call.lane.row else 0
    async with serving(server) as executor:
        await call.call(executor)
    assert server.committed == [call]
    assert "an earlier try may have done" in str(call.submission.error)


async def test_tables_that_are_locked_together_all_use_a_brief_gap(autojump_clock):
    server = Server()
    calls = [Write(table, "transaction") for table in TABLES]
    server.faults = dict.fromkeys(TABLES, (0, 3))
    async with serving(server) as executor, trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call.call, executor)
        await trio.sleep_until(3 + 2 * len(TABLES) * ROUND_TRIP)  # in turn, each would need three round trips
        server.faults = dict.fromkeys(TABLES, (0, 600))
    assert {*server.committed} == {*calls}


async def test_transactions_of_several_round_trips_share_each_of_them(autojump_clock):
    server = Server()
    async with serving(server) as executor, trio.open_nursery() as nursery:
        for table in TABLES:
            nursery.start_soon(Write(table, "transaction").call, executor, 1.0)
    assert (len(server.committed), server.commits, server.round_trips) == (len(TABLES), 2, 3 + 2)


@pytest.mark.parametrize(("busy", "connections"), [(2, 2), (10, 3)])
async def test_a_new_job_is_claimed_in_one_round_trip_beside_many_busy_tables(busy, connections, autojump_clock):
    server = Server()
    claims = [Write(TABLES[-1]) for _ in range(10)]

    async def keep_settling(table):
        while trio.current_time() < 2:
            settlement = Write(table, "transaction")
            settlement.lane = settlement.lane._replace(parallel=True, max_connections=1)
            await settlement.call(executor)

    async with serving(server) as executor, trio.open_nursery() as nursery:
        for table in TABLES[:busy]:
            nursery.start_soon(keep_settling, table)
        for number, claim in enumerate(claims):
            claim.lane = claim.lane._replace(prompt=True)
            await claim.call(executor, 1 + number * 0.0503)

    assert len(server.sessions) == connections
    if busy > 2:  # The first claim has opened the connection.
        waits = [claim.ended_at - claim.submission.created_at for claim in claims[1:]]
        assert waits == pytest.approx([ROUND_TRIP] * len(waits))


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.every_case
async def test_results_stay_true_when_connections_are_lost(seed, autojump_clock):
    rng, server = random.Random(seed), Server()  # noqa: S311 -- seeded
    add_faults(rng, server)
    server.losses = rng.sample(range(1, 100), 12)
    async with serving(server) as executor:
        calls = await random_calls(rng, executor)
    assert any(call.submission.uncertain for call in calls)
    check_results_are_true(server, calls)
