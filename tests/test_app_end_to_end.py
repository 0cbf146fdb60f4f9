"""One application file passes one test on every transport, with only the broker changed."""

import os
import runpy
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack, asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from click.testing import CliRunner

from actors.admin import Filter
from actors.cli.commands import command
from links.pubsub import EmbeddedPubSub
from tests.servers import shared
from tests.support.availability import skip_if_unavailable
from tests.support.programs import ROOT
from tests.support.rabbitmq_fixtures import rabbit_of, version_marks
from tests.support.sql_databases import MARKS
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.servers, pytest.mark.every_case]

MODULE = "tests.support.shipping_app"
COMMAND = (sys.executable, "-m", "actors.cli")
TRANSPORTS = {
    "memory": [pytest.mark.memory],
    **{kind: MARKS[kind] for kind in ("sqlite", "postgres", "mysql")},
    "mariadb": [*MARKS["mariadb"], pytest.mark.long],
    **{f"rabbitmq {version}": [pytest.mark.amqp, *version_marks(version)] for version in ("4.3", "4.2", "4.0")},
    "artemis": [pytest.mark.amqp],
    "activemq": [pytest.mark.amqp, pytest.mark.long],
    "pubsub": [pytest.mark.pubsub],
}


@pytest.fixture
def clock():
    """The clock of the embedded Pub/Sub service, where a killed worker's lease lasts for a minute."""
    clock = SimpleNamespace(ahead=0.0, time=lambda: time.time() + clock.ahead)
    return clock


@asynccontextmanager
async def embedded_pubsub(clock, monkeypatch):
    monkeypatch.setattr("links.pubsub.embedded.service.time", clock)
    async with EmbeddedPubSub().serve() as address:
        yield f"pubsub://{address}"


@pytest.fixture(params=[pytest.param(name, marks=marks) for name, marks in TRANSPORTS.items()])
def server(request, tmp_path, monkeypatch, clock):
    """An async context manager that yields the URL of a broker on which nothing has been created."""
    kind, _, version = request.param.partition(" ")
    name = f"orders_{uuid.uuid4().hex[:12]}"
    monkeypatch.setenv("SHIPPING_JOB", name)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # or a command would add it for good
    with ExitStack() as stack:
        match kind:
            case "memory":
                url = "memory://"
            case "sqlite":
                url = f"sqlite:///{tmp_path / 'shop.db'}"
            case "postgres":
                url = request.getfixturevalue("database")
            case "mysql" | "mariadb":
                url = request.getfixturevalue("mysql_databases")(kind)
            case "rabbitmq":
                rabbit = stack.enter_context(rabbit_of(version, "quorum"))
                rabbit.deletes(name, f"{name}.dead")
                url = rabbit.url
            case "artemis" | "activemq":
                with skip_if_unavailable(kind):
                    url = shared.addresses(kind)[0]
        yield embedded_pubsub(clock, monkeypatch) if kind == "pubsub" else nullcontext(url)


async def succeeds(url, *arguments):
    """Run a command. A thread is cheaper than a process, but gRPC allows only one event loop in each process."""
    line = [*arguments, f"{MODULE}:app"]
    if url.startswith("pubsub"):
        done = await trio.run_process([*COMMAND, *line], capture_stdout=True, stderr=subprocess.STDOUT, check=False)
        assert done.returncode == 0, done.stdout.decode()
        return
    try:
        result = await trio.to_thread.run_sync(CliRunner().invoke, command, line)
    finally:
        sys.modules.pop(MODULE, None)
    assert result.exit_code == 0, result.output


def journal():
    return Path("journal").read_text().splitlines()


async def until_noted(*lines):
    await until(lambda: set(lines) <= set(journal()), explain=journal)


@asynccontextmanager
async def doomed_worker(app, url):
    """Run a worker and let the app publish. The end of the block kills the worker, or in memory cancels it."""
    if url == "memory://":
        with trio.CancelScope() as scope:
            async with app.open():
                yield
                scope.cancel()
                await trio.lowlevel.checkpoint()
        return
    async with app.open(consume=False):
        process = await trio.lowlevel.open_process([*COMMAND, "run", f"{MODULE}:app"])
        try:
            yield
        finally:
            process.kill()
            with trio.move_on_after(PATIENCE, shield=True):
                await process.wait()
    assert process.returncode == -9


@pytest.mark.costly
async def test_nothing_is_lost(server, clock, monkeypatch, caplog, request):
    async with server as url:
        monkeypatch.setenv("SHIPPING_BROKER", url)
        shop = SimpleNamespace(**runpy.run_module(MODULE))
        app, job, order = shop.app, shop.ORDERS, shop.Order
        for name in ("journal", "lamp", "vase"):
            await trio.Path(name).touch()
        await succeeds(url, "create")
        await succeeds(url, "check", "--strict")

        async with doomed_worker(app, url):
            await app.publish(job, order("piano"))
            await until_noted("tried piano 1")
            await app.publish(job, order("lamp"))
            await until_noted("acked")  # the worker handles one at a time, so the delay of the piano has begun
            if request.node.callspec.params["server"] in ("artemis", "activemq"):
                # These brokers wait with a copy. A kill before the original is accepted would leave two pianos.
                await until_noted("delayed")
        clock.ahead = 61.0
        await trio.Path("piano").touch()

        async with app.open() as runtime:
            assert [each.message for each in caplog.records if each.levelname != "INFO"] == []
            await app.publish(job, order("vase"))
            await app.publish_many(job, [order("sofa")], headers={"customer": b"ada"})
            await app.broker.job_queue(job.name, None).publisher.publish(b'{"item": 7}')
            await runtime.wait_for(job.name, acked=2, dead_lettered=2, within=PATIENCE)

            letters = app.dead_letters(job)
            dead = {each.failure.error_type: each for each in await letters.list(limit=2)}
            sofa, garbage = dead["LookupError"], dead["ValueError"]
            assert (job.decode(sofa.body), sofa.headers["customer"]) == (order("sofa"), b"ada")
            assert (sofa.failure.reason, sofa.failure.attempts) == ("no sofa in stock", 5)
            assert (garbage.body, garbage.failure.attempts) == (b'{"item": 7}', 1)
            assert "$.item" in garbage.failure.reason

            await trio.Path("sofa").touch()
            assert (await letters.replay(Filter(error_type="LookupError"), limit=1)).done == 1
            await runtime.wait_for(job.name, acked=3, within=PATIENCE)
            assert [each.body for each in await letters.list(limit=1)] == [garbage.body]

    def lines(start):
        return [line.removeprefix(start) for line in journal() if line.startswith(start)]

    assert sorted(lines("shipped ")) == ["lamp", "piano", "sofa", "vase"]
    assert (lines("tried vase "), lines("tried sofa ")) == ([*"12"], [*"123451"])
    assert lines("gave up on ") == ["sofa: no sofa in stock"]
