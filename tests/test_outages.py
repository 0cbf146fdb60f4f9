"""On every transport, an outage behind a breaker and a bad message in a batch dead-letter nothing that is healthy.

An outage here lasts for a number of calls instead of a time. That number exceeds a quorum queue's delivery limit.
"""

from contextlib import ExitStack, asynccontextmanager, nullcontext

import attrs
import pytest
import trio

from actors import BatchSubscription, Subscription, open_runtime
from links.amqp.embedded.broker import EmbeddedBroker
from links.pubsub import EmbeddedPubSub
from links.testing import Capabilities, CheckContext, Recorder
from settlement import Breaker, Copies, Hold, Native, Policy, RetryAfter, Scheduled
from tests.amqp.test_activemq import Server
from tests.amqp.test_conformance import EmbeddedHarness, RabbitHarness
from tests.pubsub.test_conformance import PubSubHarness
from tests.servers import shared
from tests.sql.contract.test_conformance import MysqlHarness
from tests.support.availability import skip_if_unavailable
from tests.support.postgres_harness import SHAPES, PostgresHarness
from tests.support.rabbitmq_fixtures import rabbit_of, version_marks
from tests.support.sql_databases import MARKS, SERVERS
from tests.test_conformance import MemoryHarness, SqliteHarness

pytestmark = pytest.mark.slow

PATIENCE = 90
OUTAGE = 30
"""The calls that fail."""
DELAYS = {"copies": Copies(), "hold": Hold(10), "native": Native(), "scheduled": Scheduled("x-opt-delivery-delay")}
AMQP = [pytest.mark.amqp, pytest.mark.servers]
TRANSPORTS = {
    "memory": [pytest.mark.memory],
    "sqlite tables": MARKS["sqlite"],
    "sqlite advisory locks": MARKS["sqlite"],
    **{
        f"{server} {shape}": MARKS[server] + [pytest.mark.long] * (server == "mysql")
        for server in SERVERS
        for shape in ("tables", "row locks", "advisory locks")
    },
    **{f"embedded {delays}": [pytest.mark.amqp] for delays in ("copies", "native")},
    **{f"rabbitmq 4.3 quorum {delays}": AMQP + version_marks("4.3") for delays in ("hold", "native")},
    **{f"rabbitmq {shape} hold": AMQP + version_marks(shape[:3]) for shape in ("4.3 classic", "4.2 quorum")},
    "artemis hold": AMQP,
    "artemis scheduled": [*AMQP, pytest.mark.long],
    "pubsub": [pytest.mark.pubsub, pytest.mark.servers],
}


@attrs.define
class ArtemisHarness(Server):
    delays: object = None

    def source(self, broker, name, *, lease=None):  # noqa: ARG002
        return broker.queue(name, delays=self.delays)


@asynccontextmanager
async def _embedded_amqp(delays):
    embedded = EmbeddedBroker()
    async with embedded.running():
        yield EmbeddedHarness(embedded, Capabilities(), delays)


@asynccontextmanager
async def _embedded_pubsub():
    service = EmbeddedPubSub()
    service.faults.early_headers = True
    async with service.serve() as address:
        yield PubSubHarness(address)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture(params=[pytest.param(name, marks=marks) for name, marks in TRANSPORTS.items()])
def transport(request, stack, tmp_path):
    """An async context manager that yields a harness."""
    kind, _, shape = request.param.partition(" ")
    delays = DELAYS.get(shape.rpartition(" ")[2])
    match kind:
        case "memory":
            return nullcontext(MemoryHarness(Capabilities()))
        case "sqlite":
            return nullcontext(SqliteHarness(tmp_path / "queues.db", keyed=shape != "tables"))
        case "postgres":
            return nullcontext(PostgresHarness(request.getfixturevalue("database"), **SHAPES[shape].keywords))
        case "mariadb" | "mysql":
            return nullcontext(MysqlHarness(request.getfixturevalue("mysql_databases")(kind), **SHAPES[shape].keywords))
        case "embedded":
            return _embedded_amqp(delays)
        case "rabbitmq":
            rabbit = stack.enter_context(rabbit_of(*shape.split()[:2]))
            return nullcontext(RabbitHarness(rabbit, Capabilities(), delays))
        case "artemis":
            with skip_if_unavailable(kind):
                return nullcontext(ArtemisHarness(kind, *shared.addresses(kind), delays=delays))
        case _:
            return _embedded_pubsub()


@attrs.define
class Service:
    down_for: int
    calls: list = attrs.Factory(list)
    done: list = attrs.Factory(list)

    async def handle(self, delivery):
        await self.handle_batch([delivery])

    async def handle_batch(self, batch):
        await trio.lowlevel.checkpoint()
        self.calls.append([(each.body, each.attempt) for each in batch])
        if len(self.calls) <= self.down_for or any(each.body == b"bad" for each in batch):
            raise ConnectionError
        self.done += [each.body for each in batch]

    def last_attempt(self, *bodies):
        return max(attempt for call in self.calls for body, attempt in call if body in bodies)


async def consume(transport, bodies, service, *, size=1, **options):
    """Run until each message is acknowledged or dead-lettered, and return the bodies of the dead letters."""
    async with transport as harness:
        harness.capabilities = attrs.evolve(harness.capabilities, patience=PATIENCE)
        context = CheckContext(harness, "outage")
        name, dead, broker = await context.stored(*bodies), await context.queue(), harness.broker()
        options |= {"name": "q", "policy": Policy(max_attempts=5, dead_letter=dead, on_error=RetryAfter(0.05))}
        source = harness.source(broker, name)
        if size == 1:
            subscription = Subscription(source, service.handle, **options)
        else:
            subscription = BatchSubscription(source, service.handle_batch, size=size, wait=0.1, **options)
        dead_letters = Recorder(context)
        if isinstance(harness, ArtemisHarness):  # its limit is 10, and it takes a second to end each probe's session
            service.down_for = min(service.down_for, 16)
        async with open_runtime(subscription, context.subscription(broker, dead, dead_letters)) as runtime:
            await runtime.wait_for("q", acked=len(bodies) - bodies.count(b"bad"), within=PATIENCE)
            await dead_letters.sees(*[b"bad"] * bodies.count(b"bad"))
        assert runtime.statistics()["q"].restarts == 0
        await context.remains(name)
        return dead_letters.bodies


def breaker():
    return Breaker(on=ConnectionError, wait=0.02, max_wait=0.04)


async def test_an_outage_dead_letters_only_the_bad_message(transport):
    healthy, service = [b"%d" % n for n in range(40)], Service(OUTAGE)
    assert await consume(transport, [b"bad", *healthy], service, concurrency=4, breaker=breaker()) == [b"bad"]
    assert sorted(service.done) == sorted(healthy)
    assert service.last_attempt(*healthy) <= 3, "one failure, and one release where the broker counts that"
    assert service.last_attempt(b"bad") >= 5


async def test_probes_use_no_attempts_of_the_only_two_messages(transport):
    service = Service(OUTAGE + 15)
    assert await consume(transport, [b"a", b"b"], service, breaker=breaker()) == []
    assert service.last_attempt(b"a", b"b") <= 3


@pytest.mark.parametrize("outage", [0, 10])
async def test_a_bad_message_does_not_fail_its_batch(transport, outage):
    healthy, service = [b"%d" % n for n in range(19)], Service(outage)
    bodies, options = [*healthy[:2], b"bad", *healthy[2:]], {"breaker": breaker()} if outage else {}
    assert await consume(transport, bodies, service, size=5, concurrency=2, isolate_failures=True, **options) == [
        b"bad"
    ]
    assert sorted(service.done) == sorted(healthy)
    assert service.last_attempt(*healthy) <= (3 if outage else 1)
