"""Tables of the same shape share one validation at start-up, which changes nothing but its cost."""

import psycopg
import pytest
import trio

from actors import App, Job, Subscription, connected
from actors.admin import check
from links.errors import LinkRefused
from links.sql import SqlBroker, Table
from links.sql.model.timing import TIMING
from links.sql.postgres.catalog import PostgresCatalog
from settlement import DeadLetter, Policy
from tests.support.postgres_tables import PostgresTables
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

PLAIN = ["a", "b", "c"]
FLAWS = {
    "missing": "DROP TABLE {0}",
    "no_dead": "DROP TABLE dead_{0}",
    "renamed": "ALTER TABLE {0} RENAME headers TO other",
    "type": "ALTER TABLE {0} ALTER headers TYPE integer USING 1",
    "dead_type": "ALTER TABLE dead_{0} ALTER attempt TYPE smallint",
    "precision": "ALTER TABLE dead_{0} ALTER due TYPE timestamptz(0)",
    "not_null": "ALTER TABLE {0} ALTER locked_until SET NOT NULL",
    "default": "ALTER TABLE {0} ALTER attempt SET DEFAULT 7",
    "no_key": "ALTER TABLE {0} DROP CONSTRAINT {0}_pkey",
    "no_index": "DROP INDEX {0}_no_key",
    "partial": "DROP INDEX {0}_no_key; CREATE INDEX ON {0} (due, id) WHERE attempt = 9",
    "dead_unique": "CREATE UNIQUE INDEX ON dead_{0} (body)",
    "unlogged": "ALTER TABLE {0} SET UNLOGGED",
    "cached": "ALTER TABLE {0} ALTER id SET CACHE 20",
    "denied": "REVOKE DELETE ON {0} FROM PUBLIC",
    "dead_denied": "REVOKE INSERT ON dead_{0} FROM PUBLIC",
    "secured": "ALTER TABLE {0} ENABLE ROW LEVEL SECURITY",
    "referenced": "CREATE TABLE child_{0} (id bigint REFERENCES {0} ON DELETE CASCADE)",
    "inherited": "CREATE TABLE child_{0} () INHERITS ({0})",
    "rule": "CREATE RULE keep AS ON UPDATE TO {0} DO INSTEAD NOTHING",
}


def ordered(name):
    return Table.standard(name, ordered=True)


def create(url, names):
    PostgresTables(url).run("".join(ordered(name).ddl("postgresql") for name in names))


async def reject(_delivery):
    return DeadLetter("unwanted")


async def attach_together(broker, names, results):
    """Validate the tables at once, and note each one's refusal, or None."""

    async def attach(name):
        policy = Policy(max_attempts=3, dead_letter=f"dead_{name}")
        try:
            async with broker.queue(ordered(name)).attach(name, print, 5, policy):
                results[name] = None
        except LinkRefused as error:
            results[name] = str(error)

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(attach, name)
            await trio.lowlevel.checkpoint()  # The tasks then queue up in about this order.


@pytest.fixture
def unprivileged(database):
    """The database's URL for a role that has only what is granted to PUBLIC."""
    role = f"u_{database.rpartition('_')[2]}"
    PostgresTables(database).run(f"CREATE ROLE {role} LOGIN")
    yield psycopg.conninfo.make_conninfo(database, user=role)
    PostgresTables(database).run(f"DROP ROLE {role}")


async def test_each_table_gets_the_errors_and_warnings_that_it_gets_alone(database, unprivileged, caplog):
    async def findings(*batches):
        caplog.clear()
        results = {}
        async with connected(broker := SqlBroker(unprivileged)):
            for names in batches:
                await attach_together(broker, names, results)
        refusals = [each for each in results.values() if each]
        return sorted(refusals + [line for line in caplog.messages if line.startswith("subscription")])

    flawed = {f"{flaw}_1": change for flaw, change in FLAWS.items()}
    flawed |= {f"{flaw}_2": FLAWS[flaw] for flaw in ("unlogged", "denied")}
    names = [*PLAIN, *flawed]
    create(database, names)
    tables = PostgresTables(database)
    tables.run("GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC")
    tables.run("; ".join(change.format(name) for name, change in flawed.items()))

    alone = await findings(*([name] for name in names))
    assert {line.split("'")[1] for line in alone} == {*flawed}
    assert await findings(names) == alone


async def test_jobs_that_share_a_validation_use_their_own_tables(database, monkeypatch):
    async def counted(catalog, session, schema, table):
        validated.append(table.name)
        return await id_problem(catalog, session, schema, table)

    validated = []
    id_problem = PostgresCatalog.id_problem
    monkeypatch.setattr(PostgresCatalog, "id_problem", counted)
    monkeypatch.setattr(TIMING, "schema_cache", 0)  # A wrong fingerprint would cause another validation.
    names = [*PLAIN, "a_longer_name", "held", "100% 'Odd\"", "public.qualified", "x", "y", "z"]
    create(database, names)
    app = App(SqlBroker(database))
    jobs = [Job(f"job{number}", int, table=ordered(name)) for number, name in enumerate(names)]
    for job in jobs:
        app.handle(job)(reject)
    async with app.open() as runtime:
        for number, job in enumerate(jobs):
            await app.publish(job, number, key="key")
            await runtime.wait_for(job.name, dead_lettered=1, within=PATIENCE)
    assert len(validated) <= len(names) / 2
    for number, name in enumerate(names):
        dead = psycopg.sql.Identifier(f"dead_{name.removeprefix('public.')}").as_string()
        assert PostgresTables(database).run(f"SELECT body FROM {dead}") == [(b"%d" % number,)]  # noqa: S608


async def test_locked_tables_do_not_hold_up_the_others(database):
    names = ["first", "locked1", "locked2", *PLAIN]
    create(database, names)
    results = {}
    async with connected(broker := SqlBroker(database)), trio.open_nursery() as nursery:
        with psycopg.connect(database) as migration, trio.fail_after(30):
            migration.execute("LOCK locked1, dead_locked2")
            nursery.start_soon(attach_together, broker, names, results)
            while not results.keys() >= {*PLAIN}:  # noqa: ASYNC110
                await trio.sleep(0.01)
    assert results == dict.fromkeys(names)


async def test_a_table_that_is_repaired_during_start_up_does_not_vouch_for_the_others(database, monkeypatch):
    async def repair_the_first(catalog, session, queues):
        found = await shapes(catalog, session, queues)
        if not repaired:
            repaired.append(queues[0].table.name)
            tables.run(f"ALTER TABLE {repaired[0]} ALTER attempt SET DEFAULT 1")
        return found

    repaired = []
    shapes = PostgresCatalog.shapes
    monkeypatch.setattr(PostgresCatalog, "shapes", repair_the_first)
    names = [*"abcdef"]
    create(database, names)
    tables = PostgresTables(database)
    tables.run("; ".join(map(FLAWS["default"].format, names)))
    results = {}
    async with connected(broker := SqlBroker(database)):
        await attach_together(broker, names, results)
    assert [name for name in names if results[name] is None] == repaired != []


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE a ALTER id SET CACHE 20",
        """CREATE SEQUENCE "Ids" CACHE 20; ALTER TABLE a ALTER id DROP IDENTITY;
        ALTER TABLE a ALTER id SET DEFAULT nextval('"Ids"')""",
    ],
    ids=["identity", "default"],
)
async def test_a_cached_sequence_is_reported_where_ids_decide_the_order(database, change):
    async def warnings(table):
        found = await check(Subscription(SqlBroker(database).queue(table), reject))
        return [each.text for each in found if "CACHE 20" in each.text]

    create(database, ["a"])
    PostgresTables(database).run(change)
    assert await warnings(Table.standard("a")) == []
    (warning,) = await warnings(ordered("a"))
    PostgresTables(database).run(warning.partition("; run ")[2])
    assert await warnings(ordered("a")) == []
