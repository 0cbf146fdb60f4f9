"""With default settings, neither a job nor a subscription loses a message, on any transport."""

import json
import sys
import uuid
from contextlib import nullcontext

import pytest
import trio

from actors import App, HandlerFailed, Job
from tests.promises.application import FAILS, HEALTHY, Journal, Task
from tests.promises.defaults import HANGS, JOB, SUBSCRIPTION, WITH_DEAD_LETTERS, consumer, short_delays
from tests.promises.test_scenarios import on_every_transport
from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.servers, pytest.mark.every_case, pytest.mark.slow]

UNDECODABLE = "undecodable"


@pytest.fixture(autouse=True)
def _short_delays():
    with short_delays():
        yield


class Trouble:
    """Puts one queue through each kind of trouble, and remembers every message that its broker has confirmed."""

    def __init__(self, server, kind, journal):
        self.server = server
        self.kind = kind
        self.journal = journal
        self.job = Job(f"shop_{uuid.uuid4().hex[:12]}", Task | str)  # Only the last consumer can read a `str`.
        self.producer = App(server.broker())
        self.producer.add(self.job)
        self.confirmed = set()
        self.failing = [] if kind == SUBSCRIPTION else [FAILS]
        """An exception stops a subscription that has no policy, so it gets none until that is the subject."""

    def consumer(self, **options):
        return consumer(self.server.broker(), self.job.name, self.kind, self.journal, **options)

    async def publish(self, *kinds):
        """Publish a message of each kind, and then a healthy one that has to wait. Return the names of the former."""
        names = []
        async with self.producer.open(consume=False, create=True):
            for kind in (*kinds, HEALTHY):
                name = f"message-{len(self.confirmed)}"
                await self.producer.publish(self.job, name if kind == UNDECODABLE else Task(name, kind))
                self.confirmed.add(name)
                names.append(name)
        return names[:-1]

    async def until(self, event, name):
        await until(lambda: name in self.journal.subjects(event), explain=self.journal.events)

    async def kill(self):
        names = await self.publish(UNDECODABLE, HEALTHY, *self.failing, UNDECODABLE, HANGS)
        arguments = self.server.url, self.job.name, self.kind, self.journal.path, *names
        worker = await trio.lowlevel.open_process(
            [sys.executable, "-m", "tests.promises.defaults", *arguments], cwd=ROOT
        )
        try:
            await self.until("started", names[-1])
        finally:
            worker.kill()
            with trio.move_on_after(PATIENCE, shield=True):
                await worker.wait()
        await self.server.expire_leases([self.job])

    async def shut_down(self):
        names = await self.publish(UNDECODABLE, HEALTHY, *self.failing, UNDECODABLE, HANGS)
        async with self.consumer(troubled=names).open():
            await self.until("started", names[-1])

    async def fail(self):
        names = await self.publish(UNDECODABLE, HEALTHY, FAILS)
        stops = self.kind == SUBSCRIPTION
        with (
            pytest.RaisesGroup(HandlerFailed, flatten_subgroups=True, allow_unwrapped=True) if stops else nullcontext()
        ):
            async with self.consumer(troubled=names).open():
                await self.until("failed", names[-1])
                if stops:
                    await trio.sleep(PATIENCE)  # The failure cancels this.
        await self.server.expire_leases([self.job])

    async def dead_letters(self):
        messages = [json.loads(each.body) for each in await self.producer.dead_letters(self.job).list()]
        return {each if isinstance(each, str) else each["name"] for each in messages}


@pytest.mark.costly
@on_every_transport(long=["rabbitmq 4.2 quorum", "rabbitmq 4.2 classic"])
@pytest.mark.parametrize("kind", [JOB, SUBSCRIPTION, WITH_DEAD_LETTERS])
async def test_each_confirmed_message_is_handled_or_dead_or_still_with_its_broker(kind, server, tmp_path):
    """A release without the faults then shows what the broker still has."""
    journal = Journal(tmp_path / "journal")
    async with server.serving():
        trouble = Trouble(server, kind, journal)
        await server.prepare(trouble.job)
        await trouble.shut_down()
        await trouble.fail()
        if server.url is not None:  # The memory transport ends with its process.
            await trouble.kill()

        dead = await trouble.dead_letters()

        def missing():
            return trouble.confirmed - dead - set(journal.subjects("finished"))

        async with trouble.consumer(model=Task | str).open():
            await until(lambda: not missing(), explain=missing)
    assert bool(dead) == (kind != SUBSCRIPTION)
