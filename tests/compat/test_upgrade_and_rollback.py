"""A busy service is upgraded from the previous release and rolled back, one worker at a time, with a kill each way."""
# ruff: noqa: S608 -- the values in the statements are the test's own names and numbers

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import attrs
import pytest
import trio

from links.sql import SqlBroker, Table
from tests.support.programs import ROOT
from tests.support.releases import PREVIOUS_RELEASE, unpack
from tests.support.sql_databases import url_of, variants
from tests.support.sql_variants import Backend
from tests.support.waiting import PATIENCE, block_until

pytestmark = [pytest.mark.servers, pytest.mark.slow]

SERVICE = Path(__file__).with_name("upgraded_service.py")
JOBS = ("entries", "orders", "shipments")


@attrs.frozen
class Worker:
    """A process that runs the service."""

    process: subprocess.Popen[bytes]

    def read_line(self) -> str:
        poller = select.poll()
        poller.register(self.process.stdout, select.POLLIN)
        assert poller.poll(1000 * PATIENCE), "the worker printed nothing"
        return self.process.stdout.readline().decode().strip()

    def drain(self) -> None:
        self.process.terminate()
        assert self.process.wait(PATIENCE) == 0

    def kill_inside_a_transaction(self) -> tuple[str, int]:
        """Return the job and the message whose effect the worker had written, but not committed."""
        self.process.send_signal(signal.SIGUSR1)
        job, number = self.read_line().split()
        assert self.process.wait(PATIENCE) == -signal.SIGKILL
        return job, int(number)


@attrs.frozen
class Deployment:
    """The service's database, and a stack that kills the workers that are left."""

    backend: Backend
    stack: ExitStack

    def _environment(self, library: Path, name: str) -> dict[str, str]:
        return {**os.environ, "PYTHONPATH": str(library), "DATABASE_URL": url_of(self.backend), "WORKER": name}

    def start(self, name: str, library: Path, *arguments: str) -> Worker:
        """Start a worker, and wait until its app is open."""
        command = [sys.executable, SERVICE, *arguments]
        process = subprocess.Popen(command, env=self._environment(library, name), stdout=subprocess.PIPE, bufsize=0)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        worker = Worker(process)
        assert worker.read_line() == str(library / "actors" / "__init__.py")
        return worker

    def check(self) -> None:
        """Run today's `check --strict`, which the changelog and the manual ask for before a deploy."""
        script = "import sys, actors.cli; sys.exit(actors.cli.main())"
        command = [sys.executable, "-c", script, "check", f"{SERVICE.stem}:app", "--strict"]
        subprocess.run(command, env=self._environment(ROOT, "check"), cwd=SERVICE.parent, check=True, timeout=PATIENCE)

    def wait_for_work_by(self, *names: str) -> None:
        """Wait until each of these workers has committed an effect of each job."""
        expected = {(name, job) for name in names for job in JOBS}
        block_until(lambda: expected <= set(self.backend.run("SELECT DISTINCT worker, job FROM effects")))

    def wait_for_effect(self, job: str, number: int) -> str:
        """Wait until a message has taken effect, and return the name of the worker that committed it."""
        query = f"SELECT worker FROM effects WHERE job = '{job}' AND number = {number}"
        block_until(lambda: self.backend.run(query))
        return self.backend.run(query)[0][0]

    def has_rows(self, *tables: str) -> bool:
        """Read all tables in one statement, because messages move between them."""
        return bool(self.backend.run(" UNION ALL ".join(f"SELECT id FROM {table}" for table in tables)))


@pytest.fixture(params=variants("lease", long=("mariadb", "mysql", "sqlite")))
def deployment(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    backend = Backend.of(request.param, 1, request).create()
    backend.run("CREATE TABLE placed (number integer)")
    backend.run("CREATE TABLE effects (job varchar(20), number integer, worker varchar(20))")
    with ExitStack() as stack:
        yield Deployment(backend, stack)


def test_an_upgrade_and_a_rollback_lose_and_double_no_effect(deployment: Deployment) -> None:
    """The first of the two workers also publishes. In each direction, it is drained and the second is killed."""
    release = unpack(PREVIOUS_RELEASE)
    first = deployment.start("old 1", release, "create", "publish")
    second = deployment.start("old 2", release)
    deployment.wait_for_work_by("old 1", "old 2")

    # The upgrade. Queue tables need no migration.
    deployment.check()
    first.drain()
    first = deployment.start("new 1", ROOT, "publish")
    deployment.wait_for_work_by("new 1")
    interrupted = second.kill_inside_a_transaction()
    second = deployment.start("new 2", ROOT)
    assert deployment.wait_for_effect(*interrupted).startswith("new")
    deployment.wait_for_work_by("new 2")

    # The rollback.
    first.drain()
    first = deployment.start("rolled back 1", release, "publish")
    deployment.wait_for_work_by("rolled back 1")
    interrupted = second.kill_inside_a_transaction()
    second = deployment.start("rolled back 2", release)
    assert deployment.wait_for_effect(*interrupted).startswith("rolled back")

    first.drain()
    block_until(lambda: not deployment.has_rows(*JOBS), second.process)
    second.drain()

    placed = [number for (number,) in deployment.backend.run("SELECT number FROM placed")]
    effects = deployment.backend.run("SELECT job, number FROM effects")
    assert sorted(effects) == [(job, number) for job in JOBS for number in sorted(placed)]
    assert not deployment.has_rows(*(f"dead_{job}" for job in JOBS))


def test_a_worker_of_the_release_goes_on_while_create_adds_to_its_tables(
    deployment: Deployment, capfd: pytest.CaptureFixture[str]
) -> None:
    def count(table: str) -> int:
        return deployment.backend.run(f"SELECT COUNT(*) FROM {table}")[0][0]

    release = unpack(PREVIOUS_RELEASE)
    worker = deployment.start("old", release, "create", "publish", "long-lease")  # It would log a lost lease.
    deployment.wait_for_work_by("old")
    for job in JOBS:
        table = Table.standard(job, tracked=True, unique_key=True, member=True, ordered=job == "entries")
        trio.run(SqlBroker(url_of(deployment.backend)).create, table)
    placed = count("placed")
    deployment.wait_for_effect("entries", placed + 1)
    worker.drain()
    assert not deployment.has_rows(*(f"dead_{job}" for job in JOBS))
    effects = deployment.backend.run("SELECT job, number FROM effects")
    assert len(effects) == len({*effects})
    assert capfd.readouterr().err == ""
