"""`check` warns of a handler whose transaction SQLite would refuse, and of no other."""

from functools import partial, wraps

import pytest

import links.sql
from actors import App, Job
from actors.admin import check
from links.sql import Inbox, InboxTable, SqlBroker, transaction
from links.sql import transaction as renamed
from settlement import DeadLetter
from tests.support.sql_databases import MARKS, url_of
from tests.support.sql_variants import Backend
from tests.support.waiting import until

pytestmark = pytest.mark.slow
ORDERS = Job("orders", str)
BROKERS = []


async def directly(delivery):
    async with transaction(delivery):
        pass


async def through_the_module(delivery):
    async with links.sql.transaction(delivery):
        pass


async def in_an_inner_function(delivery):
    async def write():
        async with renamed(delivery):
            pass

    await write()


async def through_a_helper(delivery):
    await directly(delivery)


def decorated(function):
    @wraps(function)
    async def wrapper(*arguments):
        await function(*arguments)

    return wrapper


def enclosing(function):
    async def wrapper(delivery):
        await function(delivery)

    return wrapper


class Service:
    async def ship(self, delivery):
        await directly(delivery)


async def plain(delivery): ...


async def in_a_transaction_of_its_own(delivery):
    async with BROKERS[0].transaction():
        pass


async def recursive(delivery):
    if delivery.message == "again":
        await recursive(delivery)


HANDLERS = {
    **{each.__name__: each for each in (directly, through_the_module, in_an_inner_function, through_a_helper)},
    **{each.__name__: each for each in (plain, in_a_transaction_of_its_own, recursive)},
    "decorated": decorated(directly),
    "enclosed": enclosing(directly),
    "method": Service().ship,
    "partial": partial(directly),
}


async def assert_check_foresees_the_outcome(broker, handler, **options):
    """Require a warning exactly if the handler's call then fails."""
    BROKERS[:] = [broker]
    app = App(broker)
    app.handle(ORDERS, failures={ValueError: DeadLetter()}, **options)(handler)
    async with app.open(consume=False, create=True):
        await app.publish(ORDERS, "lamp")
    warnings = [each.text for each in await check(app.subscription(ORDERS))]

    async with app.open() as runtime:
        await until(lambda: runtime.ledger("orders").acked or runtime.ledger("orders").dead_lettered)
    assert ["use concurrency=1" in each for each in warnings] == [True] * runtime.ledger("orders").dead_lettered


@pytest.mark.sqlite
@pytest.mark.parametrize("name", HANDLERS)
async def test_however_the_handler_is_written(name, tmp_path):
    await assert_check_foresees_the_outcome(SqlBroker(tmp_path / "shop.db"), HANDLERS[name], concurrency=8)


@pytest.mark.parametrize("name", [pytest.param(each, marks=MARKS[each]) for each in ("sqlite", "postgres")])
@pytest.mark.parametrize("concurrency", [1, 8])
@pytest.mark.parametrize("batches", [{}, {"size": 5, "wait": 0}], ids=["single", "batches"])
async def test_whatever_its_options_are(name, concurrency, batches, request):
    backend = Backend.of(f"{name} lease", 1, request)
    await assert_check_foresees_the_outcome(SqlBroker(url_of(backend)), directly, concurrency=concurrency, **batches)


@pytest.mark.sqlite
async def test_with_an_inbox_in_another_database(tmp_path):
    inbox = Inbox(InboxTable.standard("inbox"), SqlBroker(tmp_path / "inbox.db"))
    handler = inbox.tracked(directly, consumer="shipping", id=lambda delivery: delivery.message)
    await assert_check_foresees_the_outcome(SqlBroker(tmp_path / "shop.db"), handler, concurrency=8)
