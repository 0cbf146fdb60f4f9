"""After any operations on dead letters, each message is unchanged and where the reports say, on every kind of pair."""

import json
from itertools import product

import attrs
import pytest

from actors import connected
from links.amqp.vendors.artemis import artemis_management
from links.sql import SqlBroker, Table
from settlement import Hold
from tests.support.dead_letter_app import on
from tests.support.dead_letter_law import Law, OrderedPubSubLaw, Queue
from tests.support.pubsub_fixtures import create_subscription, full_name
from tests.support.sql_databases import DATABASES, SERVERS, STRATEGIES, dialect_of, run_script, url_of, variants
from tests.support.sql_variants import Backend

pytestmark = pytest.mark.slow


RABBITS = ("4.3-quorum", "4.3-classic", "4.0-quorum")
PUBSUBS = ("pubsub", "emulator")
LAYOUTS = ("table", "group", "in place", "publisher", "published", "rows", "rows in place", "rows published")
"""A "publisher" writes to a table of the queue's shape, and a "published" dead letter goes to a table of another."""
SAMPLE = {
    ("sqlite lease", "table", "text", "chosen"),
    ("sqlite lease", "in place", "text", "generated"),
    ("sqlite lease", "rows", "integer", "generated"),
    ("sqlite advisory", "group", "uuid", "chosen"),
    ("postgres lease", "table", "integer", "generated"),
    ("postgres lease", "rows published", "integer", "chosen"),
    ("postgres row lock", "table", "text", "chosen"),
    ("postgres advisory", "publisher", "integer", "chosen"),
    ("mariadb row lock", "rows in place", "text", "generated"),
}
COLUMNS = ("note", "amount", "ratio", "scan")


def sample(first, *rest):
    """Run all but the first value only under `--long`."""
    return [first, *(pytest.param(each, marks=pytest.mark.long) for each in rest)]


seeds = pytest.mark.parametrize("seed", sample(1, 2, 3))


@pytest.fixture
def backend(request):
    return Backend.of(request.param, 1, request)


def shaped(backend, name, layout, id_type):
    changes = {} if backend.leased else {"locked_until": None}
    if layout.startswith("rows"):
        changes["payload"] = None
    if layout == "group" or layout.endswith("in place"):
        changes["group"] = "lane"
    if layout.endswith("in place"):
        changes["dead_at"] = "died"
    return attrs.evolve(Table.standard(name, id_type=id_type), **changes)


def add_columns(backend, table):
    binary = backend.choose(postgres="bytea", mysql="blob", sqlite="blob CHECK (typeof(scan) <> 'text')")
    for column, kind in zip(COLUMNS, ("text", "bigint", "double precision", binary), strict=True):
        run_script(backend, f"ALTER TABLE {table} ADD COLUMN {column} {kind}")


def two_tables(backend, layout, id_type):
    """Create two empty queues in the database, and the dead-letter table or column of the first."""
    broker = SqlBroker(url_of(backend))
    ours, theirs = (shaped(backend, name, layout, id_type) for name in ("ours", "theirs"))
    for table in [ours] if ours.group else [ours, theirs]:
        run_script(backend, table.ddl(dialect_of(backend)))
    if ours.payload is None:
        for name in ["ours"] if ours.group else ["ours", "theirs", "dead_ours"]:
            add_columns(backend, name)
    places = [(ours, "a"), (ours, "b")] if ours.group else [(ours, None), (theirs, None)]
    return [
        Queue(broker.queue(table, group=group, claim=backend.claim), broker.publisher(table, group=group))
        for table, group in places
    ]


def database_cases():
    """Yield each database and claim strategy with each layout and kind of id. Each long case has its own seed."""
    shapes = product(LAYOUTS, ("integer", "text", "uuid"), ("generated", "chosen"))
    for seed, (variant, shape) in enumerate(product(variants(*STRATEGIES, long=()), shapes), 2):
        case = (*variant.values, *shape)
        if case in SAMPLE:
            yield pytest.param(*case, 1, marks=variant.marks)
        yield pytest.param(*case, seed, marks=[*variant.marks, pytest.mark.long])


@pytest.mark.parametrize(("backend", "layout", "id_type", "ids", "seed"), [*database_cases()], indirect=["backend"])
@pytest.mark.costly
async def test_within_a_database(backend, layout, id_type, ids, seed):
    ours, theirs = two_tables(backend, layout, id_type)
    broker, table = ours.source.broker, ours.source.table
    to = table.dead_at or "dead_ours"
    if layout == "publisher":
        to = broker.publisher(table.renamed(to))
    elif layout.endswith("published"):
        await broker.create(letters := Table.standard("letters"))
        to = broker.publisher(letters)
    law = Law(seed=seed, ours=ours, theirs=theirs, to=to, backend=backend, columns=() if table.payload else COLUMNS)
    law.id_type = id_type if ids == "chosen" else None
    law.keeps_numbers = id_type == "integer" and layout not in ("publisher", "published")
    if layout == "rows published":
        law.id_conflict = "has a row with this id"
    elif id_type != "integer":
        law.id_conflict = "already has a row with the id"
    async with connected(broker):
        await law.check()


async def check_law(queues, kind, dead_kind, *, seed, law=Law, **options):
    """Check the law for two queues of one kind, whose dead letters go to a destination of `dead_kind`."""
    ours, theirs = queues
    options["pubsub"] = kind in PUBSUBS or dead_kind in PUBSUBS
    if dead_kind in PUBSUBS:
        options |= {"counted": False, "ordered": law is OrderedPubSubLaw}
    if dead_kind not in ("memory", *DATABASES):  # each pass over a broker's queue takes a while
        options |= {"rounds": 1 if seed == 1 else 2, "steps": 4}
    await law(seed=seed, ours=ours, theirs=theirs, **options).check()


async def lift_delivery_limit(site, kind):
    """Before RabbitMQ 4.3, reading uses up attempts, so the 21st pass would discard the dead letters."""
    if kind == "4.0-quorum":
        async with site.broker.management() as client:
            await client.delete(site.dead.name)
            await client.declare(site.dead.name, kind="quorum", arguments={"x-delivery-limit": -1})


async def two_queues(site, kind):
    """Return two empty queues on the site's broker."""
    name, broker = f"{site.queue.name}_b", site.broker
    if kind in DATABASES:
        await broker.create(table := site.queue.table.renamed(name))
        sources = [site.queue, broker.queue(table)]
    elif kind in PUBSUBS:
        names = [await create_subscription(broker, name + each, enable_message_ordering=True) for each in "12"]
        sources = [*map(broker.subscription, names)]
    else:
        if kind in RABBITS:
            async with broker.management() as client:
                await client.declare(name, kind=kind.partition("-")[2])
        sources = [site.queue, broker.queue(name)]
    return [Queue(source, broker.publisher(source.name)) for source in sources]


@seeds
@on("memory", *RABBITS, "artemis", *PUBSUBS)
async def test_moved_by_us(site, kind, seed):
    await lift_delivery_limit(site, kind)
    await check_law(await two_queues(site, kind), kind, kind, seed=seed, to=site.dead.name)


@pytest.mark.parametrize("seed", sample(2, 3, 4))
@on("pubsub")  # unlike Pub/Sub, Google's emulator redelivers a released message after the later ones with its key
async def test_moved_by_us_to_an_ordered_subscription(site, kind, seed):
    dead = await create_subscription(site.broker, f"ordered_{site.dead.name}", enable_message_ordering=True)
    await check_law(await two_queues(site, kind), kind, kind, seed=seed, law=OrderedPubSubLaw, to=dead)


@seeds
@on(*RABBITS, "artemis", *PUBSUBS)
async def test_moved_by_the_broker(site, kind, seed):
    await lift_delivery_limit(site, kind)
    broker, dead, pubsub = site.broker, site.dead.name, kind in PUBSUBS
    names = [f"{site.queue.name}_{suffix}" for suffix in "ab"]
    if pubsub:
        policy = {"dead_letter_topic": full_name("topic", dead), "max_delivery_attempts": 5}
        ordered = kind != "emulator"  # which loses the dead letters of an ordered subscription
        for name in names:
            await create_subscription(broker, name, dead_letter_policy=policy, enable_message_ordering=ordered)
    elif kind == "artemis":
        async with artemis_management(broker.connection) as client:
            await client.call("broker", "createQueue", json.dumps({"name": dead, "routing-type": "ANYCAST"}), True)
            for name in names:
                await client.call("broker", "addAddressSettings", name, json.dumps({"deadLetterAddress": dead}))
    else:
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
        async with broker.management() as client:
            for name in names:
                await client.declare(name, kind=kind.partition("-")[2], arguments=route)
    sources = [broker.subscription(name) if pubsub else broker.queue(name, delays=Hold(1)) for name in names]
    queues = [Queue(source, broker.publisher(source.name)) for source in sources]
    await check_law(queues, kind, kind, seed=seed, to=None, read_from=site.dead if kind == "artemis" else None)


# The dead letters of Pub/Sub can only go to a topic of the same service, so it is not a source below.


@on("memory", "4.3-quorum", "4.3-classic", "artemis", others=("memory", "4.3-classic", "artemis", *PUBSUBS))
async def test_from_one_broker_to_another(site, kind, other_site, other_kind):
    to = other_site.broker.publisher(other_site.dead.name)
    await check_law(await two_queues(site, kind), kind, other_kind, seed=4, to=to)


@pytest.mark.parametrize("backend", variants("lease", long=SERVERS), indirect=True)
@on("memory", "mariadb", "4.3-quorum", "artemis")
async def test_from_another_transport_to_a_table(site, kind, backend):
    broker = SqlBroker(url_of(backend))
    await broker.create(letters := Table.standard("letters"))
    async with connected(broker):
        await check_law(
            await two_queues(site, kind), kind, backend.name.split()[0], seed=4, to=broker.publisher(letters)
        )


def table_cases():
    """Yield each database with a payload and in row mode, and each lock strategy with a payload."""
    for variant in variants(*STRATEGIES, long=()):
        (name,) = variant.values
        for layout in ("table", "rows") if name.endswith("lease") else ("table",):
            long = [] if (name, layout) == ("sqlite lease", "rows") else [pytest.mark.long]
            yield pytest.param(name, layout, marks=[*variant.marks, *long])


@pytest.mark.parametrize(("backend", "layout"), [*table_cases()], indirect=["backend"])
@on("memory", "mariadb", "4.3-classic", "artemis", *PUBSUBS)
async def test_from_a_table_to_another_transport(site, kind, backend, layout):
    queues, to = two_tables(backend, layout, "integer"), site.broker.publisher(site.dead.name)
    options = {"columns": COLUMNS, "keeps_numbers": True} if layout == "rows" else {}
    async with connected(queues[0].source.broker):
        await check_law(queues, backend.name.split()[0], kind, seed=4, to=to, **options)
