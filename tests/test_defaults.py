"""Jobs and subscriptions have one set of defaults, with which no failure removes a message."""

import logging
import time

import attrs
import pytest
import trio

from actors import App, BatchSubscription, HandlerFailed, Job, Runtime, Subscription, open_runtime
from links.memory import MemoryBroker
from links.sql import transaction
from settlement import Ack, Breaker, Copies, DeadLetter, Drop, Policy, Retry, RetryAfter
from tests.actors.doubles import answers, bodies, ledger_counts, numbered, stored
from tests.support.sql_databases import due_times, set_to_past
from tests.support.sql_variants import Backend, backends
from tests.support.waiting import PATIENCE, UNTIL_FULL

JOB = Job("q", int)


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request).create()


def subscription_of(size, source, handler, **options):
    """Return a subscription named "q" that calls a handler for each delivery, in batches unless `size` is None."""

    async def for_each(batch):
        return [await handler(each) for each in batch]

    if size is None:
        return Subscription(source, handler, name="q", **options)
    return BatchSubscription(source, for_each, size=size, name="q", **options)


def recording(seen, result=None):
    async def handler(delivery):
        seen.append((delivery.message, delivery.attempt))
        return result

    return handler


def warnings_in(caplog):
    return [each.message for each in caplog.records if each.levelno == logging.WARNING]


# --- undecodable messages


@pytest.mark.parametrize("size", [None, 3])
@pytest.mark.parametrize("policy", [Policy(), Policy(max_attempts=1, dead_letter=Drop())], ids=repr)
@pytest.mark.parametrize("queue", [{}, {"delays": Copies()}], ids=["native", "copies"])
async def test_an_undecodable_message_returns_every_minute_until_the_decoder_is_fixed(
    size, policy, queue, autojump_clock
):
    broker, seen, refused = MemoryBroker(), [], []
    broker.fill("q", [b"1", b"ff", b"2"])

    def decimal(body):
        if not body.isdigit():
            refused.append(round(trio.current_time()))
        return int(body)

    def consuming(decode):
        source = broker.queue("q", **queue)
        return open_runtime(subscription_of(size, source, recording(seen), decode=decode, policy=policy))

    async with consuming(decimal):
        await trio.sleep(200)
        assert refused == [0, 60, 120, 180]
    assert (seen, stored(broker, "q")) == ([(1, 1), (2, 1)], [b"ff"])

    async with consuming(lambda body: int(body, 16)) as runtime:
        await runtime.wait_for("q", acked=1, within=61)
    assert seen[2:] == [(255, 1)]


@pytest.mark.slow
@backends()
async def test_an_undecodable_row_stays_for_a_minute_and_uses_no_attempt(backend):
    seen, start = [], time.time()
    backend.add(b"ff", b"2")
    async with open_runtime(subscription_of(None, backend.queue(), recording(seen), decode=int)) as runtime:
        await runtime.wait_for("q", acked=1, delayed=1, within=PATIENCE)
    assert backend.payloads() == [b"ff"]
    assert start + 59 <= due_times(backend)[0] <= time.time() + 61

    set_to_past(backend, "retry_after")
    fixed = subscription_of(None, backend.queue(), recording(seen), decode=lambda body: int(body, 16))
    async with open_runtime(fixed) as runtime:
        await runtime.wait_for("q", acked=1, within=PATIENCE)
    assert seen == [(2, 1), (255, 1)]


@pytest.mark.slow
@backends()
@pytest.mark.parametrize("size", [None, 2])
async def test_an_undecodable_row_that_cannot_be_delayed_stops_the_worker(backend, size):
    backend.add(b"ff")
    source = backend.queue(backend.table(retry_after=None))
    with pytest.RaisesGroup(pytest.RaisesExc(HandlerFailed, match="on_undecodable")):
        async with open_runtime(subscription_of(size, source, answers(), decode=int)) as runtime:
            await runtime.wait_for("q", received=2, within=PATIENCE)
    assert backend.payloads() == [b"ff"]


# --- a retry limit without a destination


@pytest.mark.parametrize("size", [None, 2])
@pytest.mark.parametrize(
    ("policy", "missing"), [(Policy(max_attempts=3), "dead_letter"), (Policy(dead_letter=Drop()), "max_attempts")]
)
def test_half_of_a_discarding_retry_limit_is_refused(size, policy, missing):
    with pytest.raises(ValueError, match=missing):
        subscription_of(size, MemoryBroker().queue("q"), answers(), policy=policy)


DISCARDING = Policy(max_attempts=2, dead_letter=Drop())


@pytest.mark.parametrize("how", ["subscription", "evolved", "job", "job's policy"])
async def test_drop_as_the_destination_discards_after_the_last_attempt(how, autojump_clock):
    app, seen = App(MemoryBroker()), []
    handler = recording(seen, Retry())
    match how:
        case "subscription":
            app.add(Subscription(app.broker.queue("q"), handler, decode=int, policy=DISCARDING))
        case "evolved":
            policy = attrs.evolve(attrs.evolve(DISCARDING, max_attempts=9), max_attempts=2)
            app.add(Subscription(app.broker.queue("q"), handler, decode=int, policy=policy))
        case "job":
            app.handle(JOB, max_attempts=2, dead_letter=Drop())(handler)
        case _:
            app.handle(JOB, policy=DISCARDING)(handler)
    app.broker.fill("q", [b"7"])
    async with app.open() as runtime:
        await app.broker.until_empty("q")
    assert seen == [(7, 1), (7, 2)]
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "retried": 1, "dropped": 1}


# --- failure records


@pytest.mark.parametrize("record_failure", [None, True, False])
@pytest.mark.parametrize("how", ["subscription", "job", "job's policy"])
async def test_a_dead_letter_has_its_cause_unless_that_is_turned_off(how, record_failure, autojump_clock):
    async def handler(_delivery):
        raise ValueError("no")

    app = App(MemoryBroker())
    options = {"max_attempts": 2, "dead_letter": "dead", "record_failure": record_failure}
    if how == "subscription":
        app.add(Subscription(app.broker.queue("q"), handler, policy=Policy(**options)))
    else:
        app.handle(JOB, **(options if how == "job" else {"policy": Policy(**options)}))(handler)
    app.broker.fill("q", [b"7"])
    async with app.open() as runtime:
        await runtime.wait_for("q", delayed=1)
        ((*_, waiting),) = app.broker.store("q").delayed
        assert (waiting.failure is None) == (record_failure is False)
        await app.broker.until_empty("q")
    (dead,) = app.broker.ready("dead")
    assert dead.headers.get("x-failure-reason") == (None if record_failure is False else b"no")


@pytest.mark.slow
@backends("lease", "row lock")
@pytest.mark.parametrize("without_headers", ["nothing", "the table", "the publisher", "the source of a publisher"])
async def test_by_default_the_cause_is_stored_where_it_fits_and_nothing_is_warned_of(backend, without_headers, caplog):
    def table(name, *cases):
        return backend.table(name, **({"headers": None} if without_headers in cases else {}))

    backend.add(b"x")
    source = backend.queue(table("jobs", "the table", "the source of a publisher"))
    to = source.broker.publisher(table("dead", "the publisher")) if "publisher" in without_headers else "dead"
    policy = Policy(max_attempts=2, dead_letter=to, on_error=Retry())
    handler = answers(ValueError("no"), DeadLetter("never"))
    async with open_runtime(subscription_of(None, source, handler, policy=policy)) as runtime:
        await runtime.wait_for("q", dead_lettered=1, within=PATIENCE)
    assert backend.payloads("dead") == [b"x"]
    assert ("never" in str(backend.row("dead")["headers"])) == (without_headers not in ("the table", "the publisher"))
    assert [each for each in warnings_in(caplog) if "dead-lettered (never)" not in each] == []


@backends("sqlite lease")
def test_only_an_explicit_wish_for_records_refuses_a_table_without_headers(backend):
    source = backend.queue(backend.table(headers=None))
    policy = Policy(max_attempts=2, dead_letter="dead")
    Subscription(source, answers(), policy=policy)
    with pytest.raises(ValueError, match="headers"):
        Subscription(source, answers(), policy=attrs.evolve(policy, record_failure=True))


# --- a lowered retry limit


async def fail_four_times(source):
    """Leave the message of a queue with four recorded failures, and due."""

    async def handler(delivery):
        if delivery.attempt == 4:
            runtime.drain()
        raise OSError

    policy = Policy(max_attempts=9, dead_letter="dead", on_error=Retry())
    runtime = Runtime(subscription_of(None, source, handler, policy=policy))
    await runtime.run()


LOWERED = Policy(max_attempts=2, dead_letter="dead")
AFTER_CRASHES = pytest.mark.parametrize(
    ("crashes", "calls", "cause"), [(0, [5], "OSError"), (1, [6], "OSError"), (2, [], "HandlerCrashed")]
)


async def attempts_under_a_lowered_limit(source):
    attempts = []

    async def handler(delivery):
        attempts.append(delivery.attempt)
        raise OSError

    async with open_runtime(subscription_of(None, source, handler, policy=LOWERED)) as runtime:
        await runtime.wait_for("q", dead_lettered=1, within=PATIENCE)
    return attempts


@AFTER_CRASHES
async def test_a_lowered_limit_gives_a_last_call_unless_the_message_crashes(crashes, calls, cause, autojump_clock):
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    await fail_four_times(broker.queue("q"))

    async def crash(_delivery):
        broker.sever("q")
        worker.cancel()
        await trio.sleep_forever()

    for _ in range(crashes):
        with trio.CancelScope() as worker:
            await Runtime(subscription_of(None, broker.queue("q"), crash, policy=LOWERED)).run()

    assert await attempts_under_a_lowered_limit(broker.queue("q")) == calls
    assert broker.ready("dead")[0].headers["x-failure-error-type"] == cause.encode()


@pytest.mark.slow
@backends("lease")
@AFTER_CRASHES
async def test_a_lowered_limit_gives_a_row_a_last_call_unless_it_crashes(backend, crashes, calls, cause):
    backend.add(b"x")
    await fail_four_times(backend.queue())
    backend.run("UPDATE jobs SET attempt = attempt + ?", crashes)  # A claim that is never settled leaves this.

    assert await attempts_under_a_lowered_limit(backend.queue()) == calls
    assert cause in str(backend.row("dead")["headers"])


# --- a batch's result of the wrong length


async def passing_on(call_next, batch):
    await call_next(batch)


async def passing_copies(call_next, batch):
    await call_next([attrs.evolve(each) for each in batch])


@pytest.mark.parametrize("middleware", [[], [passing_on], [passing_copies]], ids=["bare", "passing on", "copies"])
@pytest.mark.parametrize("extra", [0, 2], ids=["too few", "too many"])
@pytest.mark.parametrize(("isolate_failures", "dead"), [(True, [b"0"]), (False, numbered(3))])
async def test_a_wrong_number_of_outcomes_acknowledges_nothing(
    middleware, extra, isolate_failures, dead, autojump_clock
):
    async def skip_the_first(batch):
        return [outcome for each in batch for outcome in [Ack()] * (extra if each.body == b"0" else 1)]

    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    policy = Policy(max_attempts=1, dead_letter="dead")
    options = {"policy": policy, "middleware": middleware, "isolate_failures": isolate_failures}
    async with open_runtime(BatchSubscription(broker.queue("q"), skip_the_first, size=3, **options)) as runtime:
        await broker.until_empty("q")
    assert (sorted(bodies(broker.ready("dead"))), runtime.ledger("q").acked) == (dead, 3 - len(dead))
    assert {each.headers["x-failure-error-type"] for each in broker.ready("dead")} == {b"TypeError"}


async def test_a_wrong_number_of_outcomes_is_no_success_for_a_breaker(autojump_clock):
    calls = []

    async def handler(batch):
        calls.append(trio.current_time())
        if len(calls) == 2:
            return [Ack()] * (len(batch) + 1)
        raise OSError

    broker = MemoryBroker()
    broker.fill("q", numbered(9))
    policy = Policy(max_attempts=99, dead_letter="dead", on_error=RetryAfter(3600))
    options = {"policy": policy, "isolate_failures": False, "breaker": Breaker(OSError, after=2, wait=60)}
    async with open_runtime(BatchSubscription(broker.queue("q"), handler, size=1, **options)):
        await trio.sleep(10)
    assert len(calls) == 3


@pytest.mark.slow
@backends("lease", "row lock")
@pytest.mark.parametrize(("isolate_failures", "written"), [(True, [(2,), (3,)]), (False, [])])
async def test_a_wrong_number_of_outcomes_commits_no_writes(backend, isolate_failures, written):
    """The policy acknowledges what fails, which must not commit the writes of the failed call."""
    backend.run("CREATE TABLE written (n integer)")
    backend.add(b"1", b"2", b"3")

    async def write_all_but_answer_for_some(batch):
        async with transaction(batch) as connection:
            for each in batch:
                await backend.execute(connection, "INSERT INTO written VALUES (?)", each.message)
        return [Ack() for each in batch if each.message != 1]

    options = {"size": 3, "wait": UNTIL_FULL, "decode": int, "policy": Policy(on_error=Ack())}
    options["isolate_failures"] = isolate_failures
    async with open_runtime(BatchSubscription(backend.queue(), write_all_but_answer_for_some, **options)) as runtime:
        await runtime.wait_for("jobs", acked=3, within=PATIENCE)
    assert sorted(backend.run("SELECT n FROM written")) == written
