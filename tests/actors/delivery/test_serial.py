"""`Subscription(serial_by=…)`. tests/test_ordering.py repeats the main promise on every transport."""

import functools
import json
import random
from itertools import pairwise

import attrs
import pytest
import trio

from actors import HandlerFailed, Subscription, open_runtime
from links.abc import SettlementMode
from links.memory import MemoryBroker
from settlement import Breaker, Copies, DeadLetter, OutgoingMessage, Policy, RetryAfter

KEEP = Policy(max_attempts=5, dead_letter="dead")


@attrs.define
class Accounts:
    """A queue of messages such as `a1`, whose first letter is the key. The key `-` stands for None."""

    bodies: str
    takes: dict = attrs.Factory(dict)
    outcomes: dict = attrs.Factory(dict)
    broker: MemoryBroker = attrs.Factory(MemoryBroker)
    starts: dict = attrs.Factory(dict)
    calls: list = attrs.Factory(list)

    def subscription(self, queue=None, **options):
        self.broker.fill("q", [each.encode() for each in self.bodies.split()])
        options = {"concurrency": 2, "decode": bytes.decode, "serial_by": self.key, "policy": KEEP, **options}
        return Subscription(self.broker.queue("q", **(queue or {})), self.handle, **options)

    def key(self, delivery):
        return None if delivery.message[0] == "-" else delivery.message[0]

    async def handle(self, delivery):
        self.starts[delivery.message] = round(trio.current_time(), 3)
        self.calls.append(delivery.message)
        await trio.sleep(self.takes.get(delivery.message, 1))
        return self.outcomes.pop(delivery.message, None)

    async def run(self, queue=None, **options):
        """Return when each message last started."""
        async with open_runtime(self.subscription(queue, **options)):
            with trio.fail_after(10_000):
                await self.broker.until_empty("q")
        return self.starts

    def left(self, name="q"):
        return [(each.body.decode(), each.attempt) for each in self.broker.store(name).ready()]


async def test_a_slow_key_delays_no_other_and_waiting_is_not_timed(autojump_clock):
    accounts = Accounts("a1 a2 a3 b1 c1 b2", {"a1": 50, "a2": 50})
    starts = await accounts.run({"lease": 9}, within=60)
    assert starts == {"a1": 0, "b1": 0, "c1": 1, "b2": 2, "a2": 50, "a3": 100}
    assert len(accounts.calls) == 6


async def test_keys_take_turns(autojump_clock):
    accounts = Accounts("a1 a2 a3 b1 b2 c1")
    await accounts.run({"limit": 10}, concurrency=1)
    assert accounts.calls == ["a1", "b1", "c1", "a2", "b2", "a3"]


async def test_messages_without_a_key_run_together(autojump_clock):
    assert await Accounts("-1 -2 -3").run() == {"-1": 0, "-2": 0, "-3": 1}


async def test_a_key_is_in_use_until_the_settlement_has_been_applied(autojump_clock):
    accounts = Accounts("a1 a2")
    accounts.broker.slow_settlements("q", 5)
    assert await accounts.run() == {"a1": 0, "a2": 6}


async def test_a_settlement_that_is_sent_again_keeps_its_key(autojump_clock):
    accounts = Accounts("a1 a2")
    accounts.broker.refuse_settlements("q")
    async with open_runtime(accounts.subscription()) as runtime:
        await runtime.wait_until(lambda: runtime.ledger("q").acked)
        assert accounts.starts.get("a2", trio.current_time()) == round(trio.current_time(), 3) > 1


@pytest.mark.parametrize("queue", [{}, {"delays": Copies()}])
async def test_a_delayed_message_is_overtaken(queue, autojump_clock):
    accounts = Accounts("a1 a2", outcomes={"a1": RetryAfter(100)})
    async with open_runtime(accounts.subscription(queue)) as runtime:
        await runtime.wait_for("q", acked=2, within=200)
    assert accounts.starts == {"a2": 1, "a1": 101}


async def test_a_key_waits_for_its_dead_letter(autojump_clock):
    accounts = Accounts("a1 a2", outcomes={"a1": DeadLetter()})
    accounts.broker.slow_publishes("dead", 7)
    assert await accounts.run() == {"a1": 0, "a2": 8}


async def test_a_lost_lease_frees_the_key_only_when_its_handler_has_ended(autojump_clock):
    running, most, broker = set(), 0, MemoryBroker()

    async def handle(delivery):
        nonlocal most
        running.add(delivery)
        most = max(most, len(running))
        with trio.CancelScope(shield=True):
            await trio.sleep(50)
        running.remove(delivery)

    broker.fill("q", [b"1", b"2"])
    subscription = Subscription(broker.queue("q", lease=9), handle, concurrency=4, serial_by=lambda _: 0, policy=KEEP)
    async with open_runtime(subscription) as runtime:
        await trio.sleep(1)
        broker.expire("q")
        await runtime.wait_for("q", acked=2, superseded=2, within=1000)
    assert most == 1


@pytest.mark.parametrize("stop", ["pause", "drain"])
async def test_stopping_releases_the_waiting_deliveries_in_order(stop, autojump_clock):
    accounts = Accounts("a1 b1 a2 b2 c1 a3", {"a1": 10, "b1": 10})
    async with open_runtime(accounts.subscription()) as runtime:
        await trio.sleep(1)
        getattr(runtime, stop)()
        await runtime.wait_until(lambda: not runtime.statistics()["q"].attached and runtime.ledger("q").acked == 2)
        assert accounts.left() == [("a2", 1), ("b2", 1), ("c1", 1), ("a3", 1)]


async def test_the_rate_counts_only_deliveries_that_start(autojump_clock):
    starts = await Accounts("a1 a2 b1 c1", {"a1": 10}).run(rate=0.5, concurrency=4)
    assert starts == pytest.approx({"a1": 0, "b1": 2, "c1": 4, "a2": 10}, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("refunds", [True, False])
async def test_bad_messages_do_not_keep_a_breaker_from_trying_those_behind_them(refunds, monkeypatch, autojump_clock):
    """Without refunds, as on Pub/Sub, postponed deliveries stay in the process."""
    monkeypatch.setattr("links.memory.MemoryQueue.refunds", refunds)
    accounts = Accounts("a0 b0")

    async def service(call_next, delivery):
        await call_next(delivery)
        if delivery.message.endswith("0"):
            raise ConnectionError

    breaker = Breaker(on=ConnectionError, after=2, max_wait=10)
    async with open_runtime(accounts.subscription(middleware=[service], breaker=breaker)) as runtime:
        await trio.sleep(100)
        accounts.broker.fill("q", [b"a1", b"a2", b"b1", b"b2"])
        await runtime.wait_for("q", acked=4, within=60)
    assert [body for body in accounts.calls if body in ("a1", "a2")] == ["a1", "a2"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
async def test_equal_keys_never_overlap_and_first_attempts_are_in_order(seed, autojump_clock):
    rng, broker, calls = random.Random(seed), MemoryBroker(), {}  # noqa: S311 -- not used for security

    async def handle(delivery):
        key, number = delivery.message
        calls.setdefault(key, []).append(call := {"number": number, "start": trio.current_time()})
        try:
            await trio.sleep(rng.uniform(0, 3))
        finally:
            call["end"] = trio.current_time()
        return rng.choice([None] * 8 + [RetryAfter(2), DeadLetter()])

    broker.fill("q", [json.dumps([rng.randrange(6), number]).encode() for number in range(100)])
    options = {"concurrency": rng.choice([1, 3, 20]), "rate": rng.choice([None, 2]), "policy": KEEP}
    queue = broker.queue("q", lease=rng.choice([None, 5]))
    subscription = Subscription(queue, handle, decode=json.loads, serial_by=lambda each: each.message[0], **options)
    async with open_runtime(subscription) as runtime:
        for _ in range(3):
            await trio.sleep(rng.uniform(0, 15))
            runtime.pause()
            await trio.sleep(rng.uniform(0, 5))
            runtime.resume()
        with trio.fail_after(10_000):
            await broker.until_empty("q")
    assert runtime.ledger("q").acked + runtime.ledger("q").dead_lettered == 100
    for own in calls.values():
        assert all(before["end"] <= after["start"] for before, after in pairwise(own))
        assert (first := [*dict.fromkeys(call["number"] for call in own)]) == sorted(first)


async def test_each_message_is_decoded_once_and_one_without_a_usable_key_is_undecodable(caplog, autojump_clock):
    broker, decoded, handled = MemoryBroker(), [], []

    def decode(body):
        decoded.append(body)
        return json.loads(body)

    async def handle(delivery):
        handled.append(delivery.message)

    broker.fill("q", bodies := [b"no json", b"{}", b'{"key": []}', b'{"key": 1}'])
    options = {"decode": decode, "serial_by": lambda delivery: delivery.message["key"], "policy": KEEP}
    async with open_runtime(Subscription(broker.queue("q"), handle, **options)) as runtime:
        await runtime.wait_for("q", acked=1, dead_lettered=3, within=60)
    assert (decoded, handled) == (bodies, [{"key": 1}])
    assert caplog.text.count("\nThis happened while getting the key that serial_by returns") == 2


async def test_a_key_function_that_returns_a_coroutine_stops_the_runtime_and_loses_nothing(autojump_clock):
    accounts = Accounts("a1 a2")
    with pytest.RaisesGroup(pytest.RaisesExc(HandlerFailed, match="make serial_by synchronous")):
        await accounts.run(serial_by=lambda _: trio.sleep(1), policy=Policy())  # noqa: ASYNC105 -- the mistake
    assert [body for body, _ in accounts.left()] == ["a1", "a2"]


async def test_a_crash_suspect_is_decoded_only_when_it_is_alone(autojump_clock):
    accounts, decoded = Accounts("a1", {"a1": 10}), {}

    def decode(body):
        decoded[body.decode()] = trio.current_time()
        return body.decode()

    async with open_runtime(accounts.subscription(decode=decode)) as runtime:
        await trio.sleep(1)
        accounts.broker.fill("q", [b"b1", b"c1"])
        suspect, fatal = accounts.broker.store("q").ready()
        suspect.count, fatal.count, suspect.attempt, fatal.attempt = 5, 6, 6, 7
        await runtime.wait_for("q", acked=2, dead_lettered=1, within=600)
    assert decoded.keys() == {"a1", "b1"}
    assert decoded["b1"] >= 10


@pytest.mark.slow
@pytest.mark.parametrize(("queue", "most"), [({}, 32), ({"limit": 2}, 2)])
async def test_health_says_when_one_key_has_long_filled_the_limit(queue, most, autojump_clock):
    accounts = Accounts(" ".join([*(f"a{number}" for number in range(100)), "b1"]))
    accounts.takes = dict.fromkeys(accounts.bodies.split(), 0.9871)  # so that no check falls between two deliveries
    async with open_runtime(accounts.subscription(queue, concurrency=4, stuck_after=20)) as runtime:
        await trio.sleep(19)
        assert not runtime.health().degraded
        await trio.sleep(10)
        (problem,) = runtime.health().problems
        assert "Raise the source's limit" in str(problem)
        assert accounts.broker.most_unsettled("q") == most
        await runtime.wait_for("q", acked=101, within=100)
        await runtime.wait_until(lambda: not runtime.health().degraded)


async def test_health_says_when_a_key_that_hangs_has_filled_the_limit(autojump_clock):
    accounts = Accounts("a1 a2 a3 b1", {"a1": 100})
    async with open_runtime(accounts.subscription({"limit": 3}, stuck_after=20)) as runtime:
        await trio.sleep(30)
        assert "until a running handler returns" in str(runtime.health().problems)


async def unwanted(_delivery):
    pass


@pytest.mark.parametrize("serial_by", ["account", unwanted, lambda: 1])
def test_anything_but_a_synchronous_function_of_a_delivery_is_refused(serial_by):
    with pytest.raises(TypeError, match="serial_by must be a synchronous function of a delivery"):
        Subscription(MemoryBroker().queue("q"), unwanted, serial_by=serial_by)


def test_a_source_with_a_connection_per_delivery_is_refused():
    with pytest.raises(ValueError, match=r"use claim=Lease\(seconds\)"):
        Subscription(MemoryBroker().queue("q", settles=SettlementMode.ALONE), unwanted, serial_by=id)


def decorated(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


@pytest.mark.parametrize(("serial_by", "decorate"), [(None, functools.partial), (type, decorated)])
async def test_a_decoder_that_requires_two_arguments_gets_the_headers(serial_by, decorate, autojump_clock):
    broker, handled = MemoryBroker(), []

    async def handle(delivery):
        handled.append(delivery.message)

    @decorate
    def decode(body, headers):
        return {b"number": int, b"text": bytes.decode}[headers["type"]](body)

    broker.fill("q", [OutgoingMessage(b"7", {"type": kind}) for kind in (b"number", b"unknown", b"text")])
    subscription = Subscription(broker.queue("q"), handle, decode=decode, serial_by=serial_by, policy=KEEP)
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("q", acked=2, dead_lettered=1, within=60)
    assert handled == [7, "7"]
