"""The lock with which `slow-commits` stops MySQL's commits."""

import time
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from tests.chaos.backends.choose import open_backend
from tests.chaos.configurations import of_server
from tests.support.availability import skip_if_unavailable

pytestmark = [pytest.mark.mysql, pytest.mark.servers, pytest.mark.slow]

CLAIM = (
    "SELECT j.id FROM (SELECT id FROM lease LIMIT 1) AS found STRAIGHT_JOIN lease AS j ON j.id = found.id FOR UPDATE"
)
WAITING = "SELECT 1 FROM information_schema.PROCESSLIST WHERE STATE = 'Waiting for global read lock'"


@pytest.fixture
def backend(tmp_path):
    configurations = {"lease": of_server("mysql")["lease"]}
    with skip_if_unavailable("mysql"), open_backend("mysql", configurations, tmp_path) as backend:
        yield backend


def wait_for(backend, query):
    deadline = time.monotonic() + 20
    while not backend.execute(query):
        assert time.monotonic() < deadline, query
        time.sleep(0.01)


@pytest.mark.long
def test_commits_wait_although_the_flush_deadlocks_with_a_claim(backend):
    with (
        backend.session() as claimer,
        ThreadPoolExecutor(1) as thread,
        backend.session() as writer,
        backend.session() as other,
    ):
        for statement in ("SET lock_wait_timeout = 1", "BEGIN", "INSERT INTO lease_effects (message) VALUES ('')"):
            writer(statement)
        claimer("DO GET_LOCK('guard', 0)")
        other("FLUSH TABLES WITH READ LOCK")  # stops the claim where the lab's own lock does by chance
        thread.submit(claimer, CLAIM)
        wait_for(backend, WAITING)

        with backend.slow_commits(1):
            other("UNLOCK TABLES")
            with pytest.raises(pymysql.OperationalError, match="Lock wait timeout"):
                writer("COMMIT")
        backend.execute("INSERT INTO lease_effects (message) VALUES ('')")


@pytest.mark.long
def test_the_request_for_the_lock_does_not_stall_a_transaction_that_a_write_waits_for(backend):
    def finish():
        wait_for(backend, WAITING)
        holder("INSERT INTO lease_effects (id) VALUES (2)")
        holder("COMMIT")

    with backend.session() as holder, backend.session() as copy, ThreadPoolExecutor(2) as threads:
        for statement in ("SET lock_wait_timeout = 10", "BEGIN", "INSERT INTO lease_effects (id) VALUES (1)"):
            holder(statement)
        threads.submit(copy, "INSERT IGNORE INTO lease_effects (id) VALUES (1)")
        wait_for(backend, "SELECT 1 FROM information_schema.PROCESSLIST WHERE STATE = 'update'")
        finished = threads.submit(finish)

        with backend.slow_commits(1):
            pass
        finished.result()
