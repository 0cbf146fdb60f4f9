"""The unit, the manifest, the program and the stop timeouts of docs/deploying.md."""

import configparser
import inspect
import re
import shlex
import signal
from contextlib import asynccontextmanager

import httpx  # noqa: ASYNC127 -- it only calls a local worker
import pytest
import trio
import yaml

from actors import App, Job, Runtime, open_runtime
from links.memory import MemoryBroker
from links.memory.link import MemoryLink
from links.memory.source import MemoryQueue
from tests.docs.processes import running, succeed
from tests.support.manual_pages import Page
from tests.support.waiting import block_until

PAGE = Page("deploying")
UNIT = configparser.ConfigParser()
UNIT.read_string(PAGE.blocks("ini")[0])
MANIFEST = yaml.safe_load(PAGE.blocks("yaml")[0])
POD = MANIFEST["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
PROBES = [CONTAINER[each]["httpGet"] for each in ("livenessProbe", "readinessProbe")]
COMMANDS = {"systemd": shlex.split(UNIT["Service"]["ExecStart"]), "Kubernetes": CONTAINER["command"]}
STOP_TIMEOUTS = [UNIT["Service"].getint("TimeoutStopSec"), POD["terminationGracePeriodSeconds"]]
DEFAULTS = {name: inspect.signature(Runtime).parameters[name].default for name in ("grace", "close_timeout")}


@pytest.fixture
def shop(tmp_path):
    (tmp_path / "shop.py").write_text(Page("command-line").blocks("python")[0])
    succeed(tmp_path, "-m", "actors.cli", "create", "shop:app")
    return tmp_path


def option(command, name):
    return command[command.index(name) + 1]


def test_the_manifest_is_consistent():
    command = CONTAINER["command"]
    assert all(isinstance(each, str) for each in command)
    assert option(command, "--host") == "0.0.0.0"  # noqa: S104 -- the kubelet probes the pod's address
    assert {each["port"] for each in PROBES} == {int(option(command, "--port"))}
    assert MANIFEST["spec"]["selector"]["matchLabels"] == MANIFEST["spec"]["template"]["metadata"]["labels"]


@pytest.mark.costly
@pytest.mark.sqlite
@pytest.mark.servers
@pytest.mark.parametrize("manager", COMMANDS)
def test_the_command_answers_the_probes_and_drains_on_sigterm(manager, shop):
    program, *arguments = COMMANDS[manager]
    assert program.rpartition("/")[2] == "trio-settlement"
    local = ["--host", "127.0.0.1", "--port", "0"]  # the last value of an option applies
    with running(shop, "-m", "actors.cli", *arguments, *local) as worker, httpx.Client(trust_env=False) as client:
        block_until(lambda: "consuming from" in (shop / "log").read_text(), worker)
        url = re.search(r"http://127\.0\.0\.1:\d+", (shop / "log").read_text())[0]
        assert [client.get(url + each["path"]).json()["ready"] for each in PROBES] == [True, True]
        for path in re.findall(r"`(/[\w.]*)`", Page("monitoring").text):
            assert client.get(url + path).status_code == 200
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(min(STOP_TIMEOUTS)) == 0


@pytest.mark.costly
@pytest.mark.sqlite
@pytest.mark.servers
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_program_of_your_own_drains_on_a_signal(number, shop):
    with running(shop, "-c", PAGE.blocks("python")[0]) as service:
        assert service.stdout.readline() == "running\n"
        service.send_signal(number)
        assert (service.stdout.read(), service.wait()) == ("drained\n", 0)


async def stall(seconds):
    with trio.CancelScope(shield=True):
        await trio.sleep(seconds)


@pytest.mark.parametrize("with_app", [True, False])
async def test_the_stop_timeouts_exceed_the_slowest_shutdown(with_app, monkeypatch, autojump_clock):
    """A handler hangs, a settlement gets no reply, the link takes all of its time, and the broker overruns its own."""
    attach = MemoryQueue.attach

    @asynccontextmanager
    async def attach_and_stall(self, subscription, lost, close_timeout, *arguments, **options):
        async with attach(self, subscription, lost, close_timeout, *arguments, **options) as link:
            try:
                yield link
            finally:
                await stall(close_timeout)  # noqa: ASYNC102 -- shielded

    class Stalling(MemoryBroker):
        async def run(self, close_timeout=5.0, *, task_status=trio.TASK_STATUS_IGNORED):  # noqa: ASYNC128 -- passed on
            try:
                await super().run(close_timeout, task_status=task_status)
            finally:
                await stall(1000 if with_app else close_timeout)  # noqa: ASYNC102 -- shielded

    async def handle(delivery):
        await trio.sleep(1000 if delivery.message else 0)

    monkeypatch.setattr(MemoryQueue, "attach", attach_and_stall)
    monkeypatch.setattr(MemoryLink, "settle", lambda *_: trio.sleep_forever())  # noqa: ASYNC105 -- the caller awaits it
    broker, job = Stalling(), Job("orders", bool)
    broker.fill("orders", [b"true", b"false"])
    app = App(broker)
    app.handle(job, concurrency=2)(handle)
    async with app.open() if with_app else open_runtime(app.subscription(job)):
        await trio.sleep(1)
        began = trio.current_time()
    took = trio.current_time() - began

    page = PAGE if with_app else Page("subscriptions")
    (formula,) = re.findall(r"`(grace \+ .*?)`", page.text)
    stated = eval(formula, {**DEFAULTS})  # noqa: S307 -- our own page
    assert stated - DEFAULTS["close_timeout"] < took <= stated < min(STOP_TIMEOUTS)
    assert not with_app or f"which is {stated:g} by" in " ".join(PAGE.text.split())
