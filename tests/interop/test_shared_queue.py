"""A Java client and a RustStream service share an Artemis queue with this library, and every handler call fails."""

import json
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from uuid import uuid4

import pytest
import trio

from tests.support.waiting import PATIENCE

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, connected, open_runtime
from links.abc import Settlement
from links.amqp import AmqpBroker
from settlement import Ack, Hold, Policy, Retry, RetryAfter
from settlement.attempts import RETRY_HEADER
from tests.interop import compiled
from tests.servers import activemq, shared
from tests.support.amqp_fixtures import never_lost, take
from tests.support.availability import skip_if_unavailable

pytestmark = [pytest.mark.amqp, pytest.mark.servers, pytest.mark.long]

COUNT = 51
MAX_ATTEMPTS = 5
OUTCOMES = {"retry": Retry(), "retry-after": RetryAfter(0.01)}


class SharedQueue:
    """A new queue, and the handler calls of both sides as dictionaries with `n` and, if known, `attempt`."""

    def __init__(self, url, counts_url, output):
        self.url, self.name = url, f"interop-{uuid4().hex}"
        self.ours, self.theirs = [], []
        self._counts_url, self._output = counts_url, output

    async def wait_for(self, **expected):
        deadline = trio.current_time() + 120
        while True:
            counts = await trio.to_thread.run_sync(activemq.counts, self._counts_url, self.name)
            if expected.items() <= counts._asdict().items():
                return
            assert trio.current_time() < deadline, counts
            await trio.sleep(0.02)

    async def publish(self, headers=None, *, durable):
        broker = AmqpBroker(self.url, durable=durable)
        async with connected(broker):
            for n in range(COUNT):
                await broker.publisher(self.name).publish(b"%d" % n, headers or {})

    def our_consumer(self, outcome, *, durable=True, **options):
        async def fail(delivery):
            self.ours.append({"n": int(delivery.body), "attempt": delivery.attempt})
            return OUTCOMES[outcome]

        policy = Policy(max_attempts=MAX_ATTEMPTS, dead_letter=f"{self.name}.dead")
        source = AmqpBroker(self.url, durable=durable).queue(self.name, **options)
        return open_runtime(Subscription(source, fail, policy=policy, concurrency=8))

    @asynccontextmanager
    async def their_consumer(self, command, outcome):
        command = [*command, self.url, self.name, outcome, str(MAX_ATTEMPTS)]
        with self._output.open("w+") as output:
            async with trio.open_nursery() as nursery:
                await nursery.start(partial(trio.run_process, command, stdout=output))
                yield
                nursery.cancel_scope.cancel()
            output.seek(0)
            self.theirs = [json.loads(line) for line in output]

    @asynccontextmanager
    async def dead_lettering_all(self, *, consumers):
        """Wait for the consumers to attach; after the block, wait until each message is dead-lettered once."""
        dead, complete = [], trio.Event()

        async def collect(delivery):
            dead.append(int(delivery.body))
            if len(dead) == COUNT:
                complete.set()
            return Ack()

        async with open_runtime(Subscription(AmqpBroker(self.url).queue(f"{self.name}.dead", credit=100), collect)):
            await self.wait_for(consumers=consumers)
            yield
            with trio.fail_after(PATIENCE):
                await complete.wait()
            await self.wait_for(messages=0)
        assert sorted(dead) == list(range(COUNT))

    def check_calls(self, per_message):
        assert Counter(call["n"] for call in self.ours + self.theirs) == dict.fromkeys(range(COUNT), per_message)

    def handled_by_both(self):
        return {call["n"] for call in self.ours} & {call["n"] for call in self.theirs}


@pytest.fixture
def queue(tmp_path):
    with skip_if_unavailable("Artemis"):
        return SharedQueue(*shared.addresses("artemis"), tmp_path / "output")


@pytest.fixture(scope="module")
def protonj2():
    with skip_if_unavailable("Qpid ProtonJ2"):
        return compiled.protonj2()


@pytest.fixture(scope="module")
def ruststream():
    with skip_if_unavailable("RustStream"):
        return compiled.ruststream()


@pytest.mark.parametrize("outcome", OUTCOMES)
@pytest.mark.parametrize("producer", ["java", "durable", "transient"])
async def test_attempts_are_consecutive_with_a_java_client(queue, protonj2, producer, outcome):
    async with (
        queue.their_consumer(protonj2, "retry"),
        queue.our_consumer(outcome),
        queue.dead_lettering_all(consumers=2),
    ):
        if producer == "java":
            await trio.run_process([*protonj2, queue.url, queue.name, "produce", str(COUNT)])
        else:
            await queue.publish(durable=producer == "durable")
    calls = sorted((call["n"], call["attempt"]) for call in queue.ours + queue.theirs)
    assert calls == [(n, attempt + 1) for n in range(COUNT) for attempt in range(MAX_ATTEMPTS)]
    assert queue.handled_by_both()


@pytest.mark.parametrize(
    ("durable", "ours", "theirs"),
    [(True, "retry", "retry"), *((False, ours, theirs) for ours in OUTCOMES for theirs in OUTCOMES)],
)
async def test_the_retry_limit_is_shared_with_ruststream(queue, ruststream, durable, ours, theirs):
    async with (
        queue.their_consumer(ruststream, theirs),
        queue.our_consumer(ours, durable=durable),
        queue.dead_lettering_all(consumers=2),
    ):
        await queue.publish(durable=durable)
    queue.check_calls(MAX_ATTEMPTS)
    assert queue.handled_by_both()


@pytest.mark.parametrize(
    ("side", "durable", "calls"), [("ours", True, 2), ("ruststream", False, 2), ("ruststream", True, MAX_ATTEMPTS)]
)
async def test_ruststream_ignores_the_retry_header_of_a_durable_copy(queue, ruststream, side, durable, calls):
    """If a message has an AMQP header section, RustStream reads only its delivery count. This library adds both."""
    consumer = queue.our_consumer("retry") if side == "ours" else queue.their_consumer(ruststream, "retry")
    async with consumer, queue.dead_lettering_all(consumers=1):
        await queue.publish({RETRY_HEADER: b"3"}, durable=durable)
    queue.check_calls(calls)


async def test_held_delays_of_durable_messages_count_the_same_in_ruststream(queue, ruststream):
    async with (
        queue.their_consumer(ruststream, "retry"),
        queue.our_consumer("retry-after", delays=Hold(COUNT)),
        queue.dead_lettering_all(consumers=2),
    ):
        await queue.publish(durable=True)
    queue.check_calls(MAX_ATTEMPTS)
    assert queue.handled_by_both()


@pytest.mark.parametrize(("outcome", "calls"), [("retry", MAX_ATTEMPTS - 1), ("retry-after", MAX_ATTEMPTS)])
async def test_a_ruststream_copy_omits_the_attempts_that_the_broker_counted(queue, ruststream, outcome, calls):
    await queue.publish(durable=True)
    source, received = AmqpBroker(queue.url).queue(queue.name), []
    async with connected(source.broker), source.attach("retry once", never_lost, 60) as link:
        with trio.fail_after(120):
            while len(received) < COUNT:
                received += await link.receive(COUNT - len(received))
        link.stop()
        await link.settle([Settlement(each, source.decide(Retry(), each.delivery, Policy())) for each in received])
        await link.proved()
        # Create the queue now. If RustStream published first, Artemis would create a topic.
        await take(source.broker, f"{queue.name}.dead", 0)
    async with queue.their_consumer(ruststream, outcome), queue.dead_lettering_all(consumers=1):
        pass
    queue.check_calls(calls)
