"""The scenarios of `test_django_transactions`, in a process of their own, because Django's settings are global.

The argument is the URL of a database. The output has, for each scenario, the rows that were committed, the messages
that became dead letters, the number of warnings about the ORM, and whether an error has named the remedy.
"""

import asyncio
import json
import logging
import os
import sys
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from importlib import import_module
from urllib.parse import urlsplit

import anyio
import trio
import trio.testing

from actors import App, Job, Schedule
from links.memory import MemoryBroker
from tests.support.waiting import PATIENCE

FIRST = Job("first", str)
SECOND = Job("second", str)
SCENARIOS = {}
db = None


def set_up_django():
    global db  # noqa: PLW0603 -- one scenario imports Django while the app runs
    import django  # noqa: PLC0415
    import django.db.transaction  # noqa: PLC0415
    from django.conf import settings  # noqa: PLC0415

    url = urlsplit(sys.argv[1])
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(url.scheme, url.scheme)
    if engine == "mysql":
        import_module("pymysql").install_as_MySQLdb()
    login = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": url.password}
    database = {"ENGINE": f"django.db.backends.{engine}", "NAME": url.path[1:], **login}
    aliases = {"default": database, "other": {**database}, "manual": {**database, "AUTOCOMMIT": False}}
    settings.configure(DATABASES=aliases)
    django.setup()
    db = django.db
    run("CREATE TABLE writes (name varchar(50))")


def run(statement, *parameters, using="default"):
    with db.connections[using].cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchall() if cursor.description else None


def write(name, using="default"):
    run("INSERT INTO writes VALUES (%s)", name, using=using)


def atomic(**options):
    return db.transaction.atomic(**options)


def take_rows():
    rows = sorted(name for (name,) in run("SELECT name FROM writes"))
    run("DELETE FROM writes")
    return rows


class Meeting:
    """Makes B run while A waits."""

    def __init__(self):
        self.a_waits = anyio.Event()
        self.b_ended = anyio.Event()

    async def wait_for_b(self):
        self.a_waits.set()
        await self.b_ended.wait()

    async def run_b(self, function):
        await self.a_waits.wait()
        try:
            function()
        finally:
            self.b_ended.set()


# --- what A does around its wait


async def commits(wait):
    with atomic():
        write("a")
        await wait()


async def fails(wait):
    with atomic():
        write("a")
        await wait()
        raise ConnectionError("the card was declined")


async def writes_afterwards(wait):
    with atomic():
        await wait()
        write("a")


async def keeps_a_cursor(wait):
    with atomic(), db.connection.cursor() as cursor:
        await wait()
        cursor.execute("INSERT INTO writes VALUES ('a')")


async def hides_an_inner_error(wait):
    with atomic():
        write("a")
        with suppress(Exception), atomic():
            await wait()
        with suppress(Exception), atomic(savepoint=False):
            write("a again")


async def turns_autocommit_off(wait):
    db.transaction.set_autocommit(False)
    try:
        write("a")
        await wait()
        db.transaction.commit()
    finally:
        db.transaction.rollback()
        db.transaction.set_autocommit(True)


async def uses_two_databases(wait):
    with atomic(), atomic(using="other"):
        await wait()
        write("a", using="other")


async def waits_in_a_child(wait):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(commits, wait)


async def starts_a_child_inside(wait):
    async def child():
        await wait()
        write("a")

    with atomic():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child)


# --- what B does meanwhile


def autocommits():
    write("b")


def has_a_block():
    with atomic(durable=True):
        write("b")


def rolls_a_block_back():
    with suppress(KeyError), atomic(savepoint=False):
        write("unwanted")
        raise KeyError
    write("b")


def writes_on_commit():
    db.transaction.on_commit(autocommits)


def closes_old_connections():
    db.close_old_connections()
    write("b")


def does_nothing():
    pass


async def finish(app, *messages):
    """Handle the messages, and return the dead ones."""
    async with app.testing() as test:
        for job, message in messages:
            await app.publish(job, message)
        await test.finished(within=PATIENCE)
        return [message for job in dict(messages) for message in test.dead(job)]


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


async def two_jobs(a, b, loop="trio"):
    meeting = Meeting()
    app = App(MemoryBroker(), loop=loop)

    @app.handle(FIRST, max_attempts=1)
    async def first(_delivery):
        await a(meeting.wait_for_b)

    @app.handle(SECOND, max_attempts=1)
    async def second(_delivery):
        await meeting.run_b(b)

    return await finish(app, (FIRST, "a"), (SECOND, "b"))


@scenario
async def django_is_imported_by_a_running_handler():
    async def a(wait):
        await trio.testing.wait_all_tasks_blocked()
        assert "django" not in sys.modules
        set_up_django()
        await commits(wait)

    return await two_jobs(a, autocommits)


for a in (
    commits,
    fails,
    writes_afterwards,
    keeps_a_cursor,
    hides_an_inner_error,
    turns_autocommit_off,
    uses_two_databases,
    waits_in_a_child,
    starts_a_child_inside,
):
    for b in (autocommits, has_a_block, rolls_a_block_back, writes_on_commit, closes_old_connections, does_nothing):
        SCENARIOS[f"A {a.__name__}, B {b.__name__}"] = partial(two_jobs, a, b)


@scenario
async def b_has_an_older_cursor():
    with db.connection.cursor() as cursor:
        return await two_jobs(commits, lambda: cursor.execute("INSERT INTO writes VALUES ('b')"))


@scenario
async def b_uses_another_database():
    return await two_jobs(writes_afterwards, lambda: run("SELECT 1", using="other"))


@scenario
async def the_settings_turn_autocommit_off():
    async def a(wait):
        write("a", using="manual")
        await wait()
        db.transaction.commit(using="manual")

    def b():
        write("b", using="manual")
        db.transaction.commit(using="manual")

    return await two_jobs(a, b)


@scenario
async def a_tries_its_transaction_again():
    async def a(wait):
        try:
            await commits(wait)
        except RuntimeError:
            await commits(trio.lowlevel.checkpoint)

    return await two_jobs(a, autocommits)


@scenario
async def a_is_cancelled():
    async def a(wait):
        with trio.CancelScope() as scope, atomic():
            write("a")
            await wait()
            scope.cancel()
            await trio.sleep_forever()

    return await two_jobs(a, autocommits)


async def one_job(a, **options):
    """Run A and then B in the same worker."""
    app = App(MemoryBroker())

    @app.handle(FIRST, max_attempts=1, **options)
    async def handle(given):
        delivery = given[0] if "size" in options else given
        await a() if delivery.message == "a" else has_a_block()

    return await finish(app, (FIRST, "a"), (FIRST, "b"))


async def forgets_to_commit():
    db.transaction.set_autocommit(False)
    write("a")


async def leaves_autocommit_off():
    await forgets_to_commit()
    db.transaction.commit()


SCENARIOS["concurrency_is_1"] = partial(one_job, partial(commits, trio.lowlevel.checkpoint))
SCENARIOS["a_runs_out_of_time"] = partial(one_job, partial(commits, trio.sleep_forever), within=0.01)
SCENARIOS["a_forgets_to_commit"] = partial(one_job, forgets_to_commit)
SCENARIOS["a_batch_forgets_to_commit"] = partial(one_job, forgets_to_commit, size=1)
SCENARIOS["a_leaves_autocommit_off"] = partial(one_job, leaves_autocommit_off)


@scenario
async def a_is_drained():
    meeting = Meeting()
    app = App(MemoryBroker(), grace=0)

    @app.handle(FIRST, max_attempts=1)
    async def first(_delivery):
        with atomic():
            write("a")
            meeting.a_waits.set()
            await trio.sleep_forever()

    async with app.open():
        await app.publish(FIRST, "a")
        await meeting.run_b(autocommits)
    assert len(app.broker.ready("first")) == 1
    return []


@scenario
async def middleware_has_the_transaction():
    meeting = Meeting()
    app = App(MemoryBroker())

    async def in_a_transaction(call_next, delivery):
        with atomic():
            return await call_next(delivery)

    @app.handle(FIRST, max_attempts=1, middleware=[in_a_transaction])
    async def first(_delivery):
        write("a")
        await meeting.wait_for_b()

    @app.handle(SECOND, max_attempts=1, middleware=[in_a_transaction])
    async def second(_delivery):
        write("b")
        meeting.b_ended.set()

    async with app.testing() as test:
        await app.publish(FIRST, "a")
        await meeting.a_waits.wait()
        await app.publish(SECOND, "b")
        await test.finished(within=PATIENCE)
        return test.dead(FIRST) + test.dead(SECOND)


def app_for_b(meeting, **options):
    app = App(MemoryBroker(), **options)

    @app.handle(SECOND, max_attempts=1)
    async def second(_delivery):
        await meeting.run_b(autocommits)

    return app


@scenario
async def on_dead_letter_has_the_transaction():
    meeting = Meeting()
    app = app_for_b(meeting)

    async def hook(_delivery, _cause):
        await fails(meeting.wait_for_b)

    app.handle(FIRST, max_attempts=1, on_dead_letter=hook)(lambda _: 1 / 0)
    return await finish(app, (FIRST, "a"), (SECOND, "b"))


@scenario
async def a_schedule_has_the_transaction():
    meeting = Meeting()
    app = app_for_b(meeting)
    app.add(Schedule("tick", 1, partial(fails, meeting.wait_for_b)))
    async with app.open() as runtime:
        await app.publish(SECOND, "b")
        await runtime.wait_for("second", acked=1, within=PATIENCE)
    return []


@scenario
async def the_lifespan_has_the_transaction():
    @asynccontextmanager
    async def lifespan():
        with atomic():
            write("a")
            meeting.a_waits.set()
            yield

    meeting = Meeting()
    try:
        await finish(app_for_b(meeting, lifespan=lifespan), (SECOND, "b"))
    except RuntimeError:
        return ["a"]
    return []


@contextmanager
def like_a_test_case():
    """Keep a transaction open around the app. `TestCase` marks its blocks, so that a durable one may be nested."""
    block = atomic()
    block._from_testcase = True
    with block:
        yield
        assert db.connection.in_atomic_block


@scenario
async def a_test_case_surrounds_a_conflict():
    with like_a_test_case():
        return await two_jobs(fails, has_a_block)


@scenario
async def a_test_case_surrounds_harmless_jobs():
    async def a(wait):
        write("a")
        await wait()

    with like_a_test_case():
        return await two_jobs(a, has_a_block)


async def on_asyncio(*, unsafe):
    """A has not written yet when B does, because SQLite has only one writer."""
    from asgiref.sync import sync_to_async  # noqa: PLC0415

    async def call(function, *arguments):
        return function(*arguments) if unsafe else await sync_to_async(function)(*arguments)

    await call(run, "SELECT 1")  # The handlers must not inherit this connection.
    meeting = Meeting()
    app = App(MemoryBroker(), loop="asyncio")

    @app.handle(FIRST, max_attempts=1)
    async def first(_delivery):
        block = atomic()
        await call(block.__enter__)
        await meeting.wait_for_b()
        await call(block.__exit__, ConnectionError, None, None)
        raise ConnectionError("the card was declined")

    @app.handle(SECOND, max_attempts=1)
    async def second(_delivery):
        await meeting.a_waits.wait()
        await call(autocommits)
        meeting.b_ended.set()

    return await finish(app, (FIRST, "a"), (SECOND, "b"))


async def middleware_beside_asyncio():
    meeting = Meeting()
    app = App(MemoryBroker(), loop="asyncio")

    async def around(_call_next, delivery):
        await commits(meeting.wait_for_b) if delivery.message == "a" else await meeting.run_b(autocommits)

    meeting.a_waits = trio.Event()
    meeting.b_ended = trio.Event()
    app.handle(FIRST, max_attempts=1, concurrency=2, middleware=[around])(lambda _: None)
    return await finish(app, (FIRST, "a"), (FIRST, "b"))


def main():
    results = {}
    records = []
    handler = logging.Handler()
    handler.emit = lambda record: records.append(handler.format(record))
    logging.root.addHandler(handler)

    def play(name, run_loop):
        records.clear()
        dead = run_loop()
        warnings = sum("uses Django's ORM on trio" in each for each in records)
        remedy = any("was rolled back, because" in each and "plain def" in each for each in records)
        results[name] = {"rows": take_rows(), "dead": dead, "warnings": warnings, "remedy": remedy}

    for name, function in SCENARIOS.items():
        play(name, partial(trio.run, function))
        assert db.connection.get_autocommit(), name
        assert db.connection.execute_wrappers == [], name
    play("middleware_beside_asyncio", lambda: asyncio.run(middleware_beside_asyncio()))
    play("sync_to_async", lambda: asyncio.run(on_asyncio(unsafe=False)))
    os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
    play("async_unsafe", lambda: asyncio.run(on_asyncio(unsafe=True)))
    assert [each for each in sys.meta_path if type(each).__module__.startswith("actors")] == []
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
