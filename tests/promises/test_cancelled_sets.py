"""What happens to a publish, and what is reported, while a set is being cancelled, in memory and on databases."""

import asyncio
import threading
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise
from urllib.parse import urlsplit

import pytest
import trio

from actors import App, Job
from links.errors import LinkBroken, PublishNotAccepted
from links.sql import SqlBroker, insert, insert_many, replace, transaction
from links.sql.model.session import as_text
from links.sql.sets.store import SqlSetStore
from links.sql.writing.set_listing import SetListing
from settlement import DeadLetter, OutgoingMessage
from tests.promises.test_cancelling import new_app, on_databases
from tests.promises.test_job_sets import CLOSE, HOUR, INNER, PART, with_sets
from tests.promises.test_scenarios import TRANSPORTS
from tests.sql.contract.test_connection_loss import Tripwire
from tests.support.faulty_network import faulty_network
from tests.support.sql_variants import record_calls
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow

HELD = Job("held", str, member=True)
CALLER = Job("caller", str, member=True)
on_servers = pytest.mark.parametrize(
    "transport", [pytest.param(name, marks=TRANSPORTS[name]) for name in ("postgres", "mariadb", "mysql")]
)


@pytest.fixture
def app(server):
    app = new_app(server)
    app.add(PART, INNER, CLOSE)
    return app


def publisher_of(app, job):
    return app.broker.job_queue(job.name, None, **job.options).publisher


def marks(server):
    return len(server.backend.run("SELECT 1 FROM job_set_tables WHERE kind = 'cancelled'"))


async def only_request(app, name):
    """Store a cancellation, as a caller does that is killed right afterwards."""
    with pytest.MonkeyPatch.context() as patch, trio.CancelScope() as scope:

        async def interrupted(*_):
            scope.cancel()
            await trio.lowlevel.checkpoint()

        patch.setattr(SqlSetStore, "delete_cancelled", interrupted)
        await app.job_set(name).cancel()


class Threads:
    """Handles `HELD` in threads that outlast a cancellation. A message is the name of its set."""

    def __init__(self, app):
        self.app = app
        self.started = set()
        self.cancelled = set()
        self.may_end = threading.Event()
        app.handle(HELD, concurrency=4)(self.handle)

    def handle(self, delivery):
        self.started.add(delivery.message)
        while not self.may_end.wait(0.01):
            try:
                trio.from_thread.check_cancelled()
            except trio.Cancelled:
                self.cancelled.add(delivery.message)

    @asynccontextmanager
    async def cancelling(self, *names):
        """Keep the cancellation of `names[0]` going during a block. Each set is nested in the one before it."""
        await self.app.publish(HELD, names[-1], member_of=names[-1])
        for outer, inner in pairwise(names):
            await self.app.publish(INNER, "", after=inner, member_of=outer)
        await until(lambda: names[-1] in self.started)
        async with trio.open_nursery() as nursery:
            try:
                nursery.start_soon(self.app.job_set(names[0]).cancel)
                await until(lambda: names[-1] in self.cancelled)
                yield
            finally:
                self.may_end.set()


async def accepted(app, server, name):
    """Try every way of adding a job to a set, and return those that are not refused with an error that names it."""

    async def on_connection(function, *arguments, **options):
        async with app.broker.transaction() as connection:
            await function(connection, *arguments, **options)

    mixed = [OutgoingMessage(b'""', member_of="unrelated"), OutgoingMessage(b'""', member_of=name)]
    ways = {
        "publish": partial(app.publish, PART, "", member_of=name),
        "mixed": partial(publisher_of(app, PART).publish_many, mixed),
        "closing": partial(app.publish, CLOSE, "", after=name),
    }
    if server.url:
        ways["insert"] = partial(on_connection, insert, PART, "", member_of=name)
        ways["insert_many"] = partial(on_connection, insert_many, PART, ["", ""], member_of=name)
    found = []
    for way, publish in ways.items():
        try:
            await publish()
        except PublishNotAccepted as error:
            if repr(name) in str(error) and "cancel" in str(error):
                continue
        found.append(way)
    return found


@with_sets
async def test_a_publish_is_refused_at_every_depth_of_a_set_that_is_being_cancelled(app, server):
    names = ("album", "inner 🙂", "innermost")
    threads = Threads(app)
    async with app.open(create=True), threads.cancelling(*names):
        for name in names:
            assert await accepted(app, server, name) == []
        assert server.count(PART.name) == 0
        await app.publish(PART, "", member_of="unrelated")
        assert server.count(PART.name) == 1


@with_sets
@pytest.mark.parametrize("own_set", [None, "other", "outer", "cancelled too"])
async def test_a_handler_that_the_cancellation_does_not_cover_is_refused(app, server, own_set):
    threads = Threads(app)
    started = trio.Event()
    may_publish = trio.Event()
    results = []

    @app.handle(CALLER)
    async def caller(_):
        started.set()
        with trio.fail_after(PATIENCE, shield=True):
            await may_publish.wait()
            results.append(await accepted(app, server, "album") + await accepted(app, server, "inner"))

    async with app.open(create=True), trio.open_nursery() as nursery:
        await app.publish(CALLER, "", member_of=own_set)
        await started.wait()
        await app.publish(INNER, "", after="album", member_of="outer")
        if own_set == "cancelled too":
            nursery.start_soon(app.job_set(own_set).cancel)
        async with threads.cancelling("album", "inner"):
            may_publish.set()
            await until(lambda: results)
    assert results == [[]]


@with_sets
@pytest.mark.parametrize("kind", ["async", "def"])
async def test_what_a_covered_handler_adds_to_any_cancelled_set_is_discarded(app, server, kind):
    threads = Threads(app)
    started = threading.Event()
    may_publish = threading.Event()
    results = []

    async def publish():
        for name in ("album", "inner", "sibling"):
            await app.publish(PART, "", member_of=name)

    async def on_trio(delivery):
        with trio.fail_after(PATIENCE, shield=True):
            started.set()
            await until(may_publish.is_set)
            await publish()
            if server.url:
                async with app.broker.transaction() as connection:
                    await insert(connection, PART, "", member_of="inner")
                async with transaction(delivery) as connection:
                    await insert_many(connection, PART, ["", ""], member_of="inner")
                    results.append("published")
            else:
                results.append("published")

    def in_thread(_):
        started.set()
        may_publish.wait(PATIENCE)
        asyncio.run(publish())
        results.append("published")

    app.handle(CALLER)(on_trio if kind == "async" else in_thread)
    async with app.open(create=True):
        await app.publish(CALLER, "", member_of="sibling")
        await app.publish(INNER, "", after="sibling", member_of="album")
        await until(started.is_set)
        async with threads.cancelling("album", "inner"):
            may_publish.set()
            await until(lambda: results, within=20)
    assert server.count(PART.name) == 0


@on_databases
@pytest.mark.parametrize("is_leased", [False, True], ids=["waiting", "leased"])
@pytest.mark.parametrize("ordered", [False, True], ids=["unordered", "ordered"])
async def test_a_replacement_that_would_inherit_a_cancelled_set_is_refused(app, server, ordered, is_leased):
    keyed = Job("keyed", str, member=True, unique_key=True, ordered=ordered)
    app.add(keyed)
    refused = []

    async def try_replace(name, function):
        try:
            await function(name, key=name)
        except PublishNotAccepted as error:
            assert repr(name) in str(error)  # noqa: PT017 -- some are accepted
            refused.append(name)

    def by_publisher(name, key):
        return publisher_of(app, keyed).replace(name, keyed.encode("new"), key=key)

    names = ["other", "album", "inner"]
    async with app.open(consume=False, create=True):
        for name in names:
            await app.publish(keyed, "old", unique_key=name, key=name, member_of=name, delay=HOUR)
        await app.publish(INNER, "", after="inner", member_of="album")
        if is_leased:
            server.backend.run("UPDATE keyed SET locked_until = due")
        await only_request(app, "album")
        async with trio.open_nursery() as nursery:
            for name in names * 2:  # Concurrent calls share their statements.
                nursery.start_soon(try_replace, name, by_publisher)
        for name in names:
            async with app.broker.transaction() as connection:  # It commits after a refusal too.
                await try_replace(name, partial(replace, connection, keyed, body="new"))

    assert sorted(refused) == ["album"] * 3 + ["inner"] * 3
    untouched = server.backend.run("SELECT unique_key, body FROM keyed WHERE member_of <> 'other' ORDER BY id")
    assert [(as_text(key), bytes(body)) for key, body in untouched] == [("album", b'"old"'), ("inner", b'"old"')]


@on_servers
async def test_an_open_transaction_that_has_checked_its_sets_delays_no_cancellation(app, server):
    keyed = Job("keyed", str, member=True, unique_key=True)
    app.add(keyed)
    async with app.open(consume=False, create=True):
        await app.publish(keyed, "old", unique_key="cover", member_of="other")
        await only_request(app, "first")
        async with app.broker.transaction() as connection:
            await replace(connection, keyed, "cover", "new")
            with trio.fail_after(PATIENCE):
                await app.job_set("first").cancel()
                await app.job_set("second").cancel()


@on_databases
async def test_no_nested_set_is_looked_for_while_nothing_is_cancelled(app, server, monkeypatch):
    keyed = Job("keyed", str, member=True, unique_key=True)
    app.add(keyed)
    checks = record_calls(monkeypatch, SetListing, "refuse_cancelled")
    walks = record_calls(monkeypatch, SetListing, "_nesting_tables")

    @app.handle(CALLER)
    async def caller(delivery):
        await app.publish(PART, "", member_of=delivery.member_of)

    async with app.open(create=True) as runtime:
        await app.publish(keyed, "old", unique_key="cover", member_of="album")
        await publisher_of(app, keyed).replace("cover", keyed.encode("new"))
        await app.publish(CALLER, "", member_of="album")
        await runtime.wait_for(CALLER.name, acked=1, within=PATIENCE)
    assert (len(checks), len(walks)) == (2, 0)


def waits(caplog):
    return [each.getMessage() for each in caplog.records if "'album'" in each.getMessage()]


@with_sets
async def test_a_long_wait_for_a_handler_is_logged_once(app, monkeypatch, caplog):
    monkeypatch.setattr("actors.admin.job_sets._LONG_WAIT", 0)
    threads = Threads(app)
    async with app.open(create=True), threads.cancelling("album"):
        await until(lambda: waits(caplog), within=20)
        passes = record_calls(monkeypatch, type(app.job_set("album")._store), "delete_cancelled")
        await until(lambda: len(passes) > 3)
    [line] = waits(caplog)
    assert "handler" in line


@on_servers
@pytest.mark.parametrize("locked", [PART, CLOSE], ids=["member", "closing job"])
async def test_a_long_wait_for_a_locked_row_is_logged_with_its_table(app, server, locked, monkeypatch, caplog):
    monkeypatch.setattr("actors.admin.job_sets._LONG_WAIT", 0)
    async with app.open(consume=False, create=True), trio.open_nursery() as nursery:
        await app.publish(PART, "", member_of="album")
        await app.publish(CLOSE, "", after="album")
        with server.backend.other_transaction() as run:
            run(f"SELECT 1 FROM {locked.name} FOR UPDATE")  # noqa: S608 -- the test's own name
            nursery.start_soon(app.job_set("album").cancel)
            await until(lambda: waits(caplog), within=20)
    [line] = waits(caplog)
    assert repr(locked.name) in line


@on_databases
@pytest.mark.parametrize("fault", ["fails", "hangs", "grows"])
async def test_a_worker_completes_other_cancellations_although_one_never_ends(app, server, fault, monkeypatch):
    monkeypatch.setattr("actors.sets._STEP_TIMEOUT", 1)
    monkeypatch.setattr("links.sql.sets.cancelling.AT_ONCE", 2)
    monkeypatch.setattr("links.sql.sets.store.AT_ONCE", 2)
    app.handle(CALLER)(print)
    call = SqlSetStore._call
    names = ("first", "second")
    faulty = []

    async def disturbed(self, function, doing, **options):
        name = next((each for each in names if repr(each) in doing), None)
        if name is not None and not faulty:
            faulty.append(name)  # whichever the worker begins with
        if name in faulty:
            if fault == "fails":
                raise LinkBroken("injected")
            if fault == "hangs":
                await trio.sleep_forever()
            for _ in range(2):
                server.backend.run(f"INSERT INTO part (body, member_of) VALUES ('', '{name}')")  # noqa: S608
        return await call(self, function, doing, **options)

    async with app.open(consume=False, create=True):
        for name in names:
            await app.publish(PART, "", member_of=name)
            await only_request(app, name)
    monkeypatch.setattr(SqlSetStore, "_call", disturbed)
    async with app.open():
        await until(lambda: marks(server) == 1, within=20)


@on_databases
async def test_a_failure_after_the_request_says_that_it_is_stored(app, server, monkeypatch):
    async def fail(*_):
        raise LinkBroken("injected")

    monkeypatch.setattr(SqlSetStore, "cancelled_among", fail)
    monkeypatch.setattr(SqlSetStore, "delete_cancelled", fail)
    async with app.open(consume=False, create=True):
        with pytest.raises(LinkBroken, match=r"'album' is stored.*workers.*injected"):
            await app.job_set("album").cancel()
    assert marks(server) == 1


@on_servers
async def test_a_request_whose_reply_is_lost_does_not_cancel_the_next_set_of_that_name(app, server):
    def complete_and_begin_again():
        server.backend.run("DELETE FROM job_set_tables WHERE kind = 'cancelled'")
        server.backend.run("INSERT INTO part (body, member_of) VALUES ('', 'album')")

    async with app.open(consume=False, create=True):
        await app.publish(PART, "", member_of="unrelated")
    url = urlsplit(server.url)
    async with faulty_network(url.hostname, url.port) as network:
        replies = Tripwire(network)
        replies.condition = partial(marks, server)
        replies.then = complete_and_begin_again
        network.to_client = replies
        caller = App(SqlBroker(network.url(server.url)))
        async with caller.broker.connect():
            with pytest.raises(LinkBroken, match="'album'"):
                await caller.job_set("album").cancel()
    assert (marks(server), server.count(PART.name)) == (0, 2)


@with_sets
@pytest.mark.parametrize("job", [PART, CLOSE], ids=["member", "closing job"])
async def test_a_dead_letter_is_not_replayed_into_a_set_that_is_being_cancelled(app, server, job):
    app.handle(job)(lambda _: DeadLetter())
    threads = Threads(app)
    async with app.open(create=True) as runtime:
        await app.publish(job, "", **{"member_of" if job is PART else "after": "album"})
        await runtime.wait_for(job.name, dead_lettered=1, within=PATIENCE)
        async with threads.cancelling("album", "inner"):
            report = await app.dead_letters(job).replay()
    assert (report.done, server.dead_letters(job)) == (0, 1)
