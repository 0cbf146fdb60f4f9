"""When a set's `cancel` has returned, none of its jobs is running or will start in any of three worker processes.

The evidence is the handlers' journals, whose clock is the same in all processes, and the server's counts.
"""

import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest
import trio

from actors import App
from tests.chaos.children import DIE_WITH_PARENT
from tests.chaos.journal import Reader
from tests.promises import growing_sets
from tests.promises.growing_sets import ALBUM, CLOSE, GROWS, INNER, JOBS, NEVER, PART, PLAIN, WAYS, insert_all
from tests.support.programs import ROOT
from tests.support.sql_databases import DATABASES, MARKS
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.servers, pytest.mark.every_case]

PROGRAM = (*DIE_WITH_PARENT, sys.executable, "-m", growing_sets.__name__)
MIXED = tuple(WAYS)
NESTED_SETS = 60
MANY_MEMBERS = 2500
"""More than one transaction deletes."""
AGAIN = "again"


def on_databases(name, usual, *others):
    """Parametrize `transport` and `name`. The `others`, and MySQL, for which MariaDB stands in, need `--long`."""
    cases = [
        pytest.param(each, value, marks=[*MARKS[each], *[pytest.mark.long] * (each == "mysql" or value != usual)])
        for each in DATABASES
        for value in (usual, *others)
    ]
    return pytest.mark.parametrize(("transport", name), cases, ids=lambda e: e if isinstance(e, str) else "+".join(e))


class Fleet:
    """Worker processes, and their journals."""

    def __init__(self, folder, processes):
        self._reader = Reader(folder)
        self._processes = processes
        self._records = []

    def records(self, event, since=0):
        assert [each.poll() for each in self._processes] == [None] * len(self._processes), "a worker has exited"
        self._records += self._reader.new_records()
        return [each for each in self._records if each["event"] == event and each["time"] > since]

    def all_have(self, event, since=0):
        return len({each["process"] for each in self.records(event, since)}) == len(self._processes)

    def calls(self, event, since=0):
        return {(each["process"], each["call"]) for each in self.records(event, since)}


@contextmanager
def running(roles, server, folder):
    with ExitStack() as stack:
        processes = []
        for role in roles:
            processes.append(stack.enter_context(subprocess.Popen([*PROGRAM, role, server.url, folder], cwd=ROOT)))
            stack.callback(processes[-1].kill)
        yield Fleet(folder, processes)


@pytest.fixture
async def app(server):
    app = App(server.broker())
    app.add(*JOBS)
    async with app.open(consume=False, create=True):
        yield app


def stored(server):
    return sum(server.count(job.name) for job in JOBS)


async def check_that_only_a_new_set_runs(app, server, fleet, since):
    """Use the name again. Once the tables are empty, no other job can be waiting to start."""
    await app.publish(PART, AGAIN, member_of=ALBUM)
    await app.publish(CLOSE, AGAIN, after=ALBUM)
    await until(lambda: not stored(server) or any(e["message"] != AGAIN for e in fleet.records("started", since)))
    started = sorted(fleet.records("started", since), key=lambda each: each["time"])
    assert [(each["job"], each["message"]) for each in started] == [(PART.name, AGAIN), (CLOSE.name, AGAIN)]
    assert [server.dead_letters(job) for job in JOBS] == [0, 0, 0]


@pytest.mark.costly
@on_databases("roles", MIXED, *((role,) * 3 for role in WAYS))
async def test_nothing_of_a_set_runs_after_cancel_however_its_members_publish(app, server, roles, tmp_path):
    def has_grown_in_every_way():
        ways = {(each["process"].partition("-")[0], each["way"]) for each in fleet.records("grew", began)}
        return ways == {(role, way) for role in roles for way in WAYS[role]}

    members = [(PART, GROWS, {"member_of": name}) for name in (ALBUM, "inner", "innermost") * 5]
    links = [(INNER, NEVER, {"after": "innermost", "member_of": "inner"})]
    links += [(INNER, NEVER, {"after": "inner", "member_of": ALBUM})]
    with running(roles, server, tmp_path) as fleet:
        await until(lambda: fleet.all_have("ready"))
        # Without a closing job at first, the set has only those that its members publish after the cancellation.
        for closing in ([(CLOSE, NEVER, {"after": ALBUM})], []):
            began = time.monotonic()
            insert_all(server.url, [*members, *links, *closing])
            await until(lambda: fleet.all_have("staying", began) and has_grown_in_every_way())  # noqa: B023

            with trio.fail_after(PATIENCE):
                await app.job_set(ALBUM).cancel()
            returned = time.monotonic()

            assert fleet.calls("started") == fleet.calls("ended") - fleet.calls("ended", returned)
            assert fleet.all_have("published late", began)
            assert stored(server) == 0
            await check_that_only_a_new_set_runs(app, server, fleet, returned)
        assert [each for each in fleet.records("started") if each["message"] == NEVER] == []


@pytest.mark.long
@on_databases("point", *growing_sets.KILLS)
async def test_a_large_set_whose_canceller_is_killed_leaves_nothing_to_run(app, server, point, tmp_path):
    jobs = [(PART, PLAIN, {"member_of": ALBUM}), (CLOSE, PLAIN, {"after": ALBUM})]
    for number in range(NESTED_SETS):
        outer = ALBUM if number < 5 else f"set {number // 5 - 1}"
        jobs += [(PART, PLAIN, {"member_of": f"set {number}"})] * (number % 3)  # A third have no plain member.
        jobs.append((INNER, PLAIN, {"after": f"set {number}", "member_of": outer}))
    insert_all(server.url, jobs)
    await app.publish_many(PART, [PLAIN] * MANY_MEMBERS, member_of="set 1")
    published = stored(server)

    caller = await trio.run_process([*PROGRAM, "caller", server.url, point], cwd=ROOT, check=False)
    assert caller.returncode == -signal.SIGKILL
    assert 0 < stored(server) <= published - (point != "requested")

    with running(MIXED, server, tmp_path) as fleet:
        marks = "SELECT 1 FROM job_set_tables WHERE kind = 'cancelled'"
        await until(lambda: fleet.all_have("ready") and not server.backend.run(marks))
        assert stored(server) == 0
        await check_that_only_a_new_set_runs(app, server, fleet, 0)
