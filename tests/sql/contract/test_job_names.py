"""Jobs whose names mean something else in the database."""

import pytest
import sqlalchemy

from actors import App, Job
from actors.admin import check
from links.errors import LinkRefused, PublishNotAccepted
from links.sql import cancel, insert, insert_many, insert_statement, replace
from tests.support.outbox_fixtures import BOTH, made
from tests.support.programs import python
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow

ORDERS = Job("orders", int)
TAKEN = "the name 'orders' is taken by a table that is not a queue"
SHOP = """
from actors import App, Job
from links.sql import SqlBroker

app = App(SqlBroker({url!r}))
app.handle(Job("orders", int), dead_letter="failed_orders")(lambda delivery: None)
"""


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    return made(request.param, tmp_path, request)


async def accept(delivery):
    pass


def app_of(tables, *jobs):
    app = App(tables.broker())
    for job in jobs:
        app.handle(job)(accept)
    return app


async def start(app, **options):
    async with app.open(**options):
        pass


def table_names(tables):
    driver = "sqlite" if tables.lite else "mysql+pymysql" if tables.mysql else "postgresql+psycopg"
    engine = sqlalchemy.create_engine(sqlalchemy.make_url(tables.url).set(driver), poolclass=sqlalchemy.NullPool)
    return sorted(sqlalchemy.inspect(engine).get_table_names())


@pytest.mark.parametrize("columns", ["total integer", "total integer, body text, headers text, due date"])
async def test_the_name_of_an_application_table_is_refused_with_that_cause(tables, columns):
    tables.run(f"CREATE TABLE orders (id integer PRIMARY KEY, {columns})")
    app = app_of(tables, ORDERS)
    with pytest.raises(LinkRefused, match=TAKEN):
        await app.broker.create(ORDERS)
    for options in ({}, {"create": True}, {"create": True, "consume": False}):
        with pytest.raises(LinkRefused, match=f"{TAKEN}.*another name$"):
            await start(app, **options)
    (finding,) = await check(app.subscription(ORDERS))
    assert TAKEN in finding.text
    async with app.open(consume=False):
        with pytest.raises(PublishNotAccepted, match=TAKEN):
            await app.publish(ORDERS, 1)
    assert table_names(tables) == ["orders"]


@pytest.mark.parametrize("tables", BOTH[:1], indirect=True)
def test_the_command_makes_no_copy_of_an_application_table(tables, tmp_path):
    tables.run("CREATE TABLE orders (id integer PRIMARY KEY, total integer)")
    (tmp_path / "shop.py").write_text(SHOP.format(url=tables.url))
    result = python(tmp_path, "-m", "actors.cli", "create", "shop:app")
    assert result.returncode != 0
    assert TAKEN in result.stderr
    assert table_names(tables) == ["orders"]


async def test_an_application_table_is_not_taken_for_the_dead_letters(tables):
    tables.run("CREATE TABLE dead_links (id integer PRIMARY KEY, url text)")
    with pytest.raises(LinkRefused, match="the name 'dead_links' is taken"):
        await start(app_of(tables, Job("links", str)), create=True)


@pytest.mark.parametrize("columns", ["body text", "body text, headers text, due real, attempt integer, note text"])
async def test_an_incomplete_queue_is_told_to_add_its_columns(tables, columns):
    tables.run(f"CREATE TABLE orders (id integer PRIMARY KEY, {columns})")
    with pytest.raises(LinkRefused, match="add the column"):
        await start(app_of(tables, ORDERS))


@pytest.mark.parametrize("names", [("invoices", "invoices_due"), ("invoices_due", "invoices")], ids="+".join)
async def test_a_job_that_is_named_like_the_index_of_another(tables, names, caplog):
    app = app_of(tables, *(Job(name, int) for name in names))
    await start(app, create=True)
    assert table_names(tables) == ["dead_invoices", "dead_invoices_due", "invoices", "invoices_due"]
    assert "CREATE INDEX" not in caplog.text


async def test_a_job_that_is_named_like_an_existing_index(tables):
    await start(app_of(tables, Job("invoices", int)), create=True)
    later = app_of(tables, Job("invoices_due", int))
    if tables.mysql:  # the name of an index belongs to its table
        await start(later, create=True)
    else:
        with pytest.raises(LinkRefused, match=r"invoices_due.*indexes.*another name"):
            await start(later, create=True)


async def test_the_name_of_a_view_is_refused(tables):
    tables.run("CREATE VIEW orders AS SELECT 1 AS id")
    with pytest.raises(LinkRefused, match="another name"):
        await start(app_of(tables, ORDERS), create=True)
    assert table_names(tables) == []


@pytest.mark.parametrize("name", ["xml", "json", "date"])
async def test_a_job_can_be_named_like_a_type(tables, name):
    job = Job(name, int, unique_key=True)
    dialect = tables.url.partition(":")[0]
    style = "named" if tables.lite else "pyformat"
    app = app_of(tables, job)
    await app.broker.create(job)
    with tables.connection() as connection:
        insert(connection, job, 0, unique_key="cancelled", delay=60)
        assert cancel(connection, job, "cancelled")
        insert(connection, job, 0, unique_key="replaced")
        replace(connection, job, "replaced", 1)
        insert_many(connection, job, [2, 3])
        connection.cursor().execute(*insert_statement(dialect, job, 4, style=style))
    async with app.open() as runtime:
        await app.publish(job, 5)
        await runtime.wait_for(name, acked=5, within=PATIENCE)


async def test_a_name_that_differs_only_in_case_does_not_consume_dead_letters(tables):
    app = app_of(tables, Job("Dead_orders", int))
    await start(app_of(tables, ORDERS), create=True)
    if tables.lite:
        with pytest.raises(LinkRefused, match="'Dead_orders' is the dead-letter table of 'orders'"):
            await start(app, create=True)
    else:
        await start(app, create=True)
    await start(app_of(tables, Job("Dead_letters", int)), create=True)
