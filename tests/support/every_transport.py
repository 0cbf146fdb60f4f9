"""A fixture that runs a test on every transport, claim strategy and kind of delay."""

from contextlib import ExitStack, asynccontextmanager, nullcontext

import attrs
import pytest

from links.amqp.embedded.broker import EmbeddedBroker
from links.pubsub import EmbeddedPubSub
from links.testing import Capabilities
from settlement import Copies, Hold, Native, Scheduled
from tests.amqp.test_conformance import EmbeddedHarness, RabbitHarness
from tests.amqp.vendors.test_activemq import Server
from tests.pubsub.test_conformance import PubSubHarness
from tests.servers import shared
from tests.sql.contract.test_conformance import MysqlHarness
from tests.support.availability import skip_if_unavailable
from tests.support.postgres_harness import SHAPES, PostgresHarness
from tests.support.rabbitmq_fixtures import rabbit_of, version_marks
from tests.support.sql_databases import MARKS, SERVERS
from tests.test_conformance import MemoryHarness, SqliteHarness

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
async def embedded_pubsub():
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
            return embedded_pubsub()
