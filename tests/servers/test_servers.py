"""Installing and sharing the test servers, and what happens when one is missing."""

import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.servers import packages, processes, shared
from tests.servers.pgbouncer import pgbouncer

pytestmark = pytest.mark.servers
ROOT = Path(__file__).parents[2]


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """The only folder on PATH, on a machine with an empty cache."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SETTLEMENT_CACHE", str(tmp_path / "cache"))
    return tmp_path


def test_a_missing_package_manager_is_named(commands):
    with pytest.raises(packages.Unavailable, match="no apt-get"):
        packages.debian("pgbouncer")
    with pytest.raises(packages.Unavailable, match="install micromamba"):
        packages.conda("mysql-server", "8.4")


def test_a_failed_download_is_reported_and_not_cached(commands):
    (commands / "apt-get").write_text("#!/bin/sh\necho E: no network >&2; exit 100\n")
    (commands / "apt-get").chmod(0o755)
    with pytest.raises(packages.Unavailable, match="E: no network"):
        packages.debian("pgbouncer")
    assert [each.suffix for each in (commands / "cache").iterdir()] == [".lock"]


def test_an_interrupted_installation_is_repeated_and_a_complete_one_is_not(commands):
    (commands / "cache" / "server" / "partial").mkdir(parents=True)
    assert [*packages.cached("server", Path.mkdir).iterdir()] == []
    assert packages.cached("server", lambda _: pytest.fail("installed twice")).is_dir()


@pytest.mark.postgres
@pytest.mark.usefixtures("pooler")
def test_a_server_that_does_not_start_fails_with_its_log(postgres):
    with pytest.raises(AssertionError, match="nonsense"), pgbouncer(postgres, pool_mode="nonsense"):
        pass


@pytest.mark.postgres
def test_processes_share_a_server_until_the_run_ends(monkeypatch):
    monkeypatch.delenv(shared.VARIABLE)
    command = [sys.executable, "-c", "from tests.servers.shared import addresses; print(*addresses('postgres'))"]
    with shared.sharing():
        first, second = (subprocess.check_output(command, cwd=ROOT, text=True) for _ in range(2))
        assert first == second
        processes.check_port(urlsplit(first).port)
    with pytest.raises(ConnectionRefusedError):
        processes.check_port(urlsplit(first).port)


PROBE = """
import pytest
from tests.support.availability import Unavailable, skip_if_unavailable

@pytest.mark.amqp
@pytest.mark.parametrize("optional", [False, True])
def test_server(optional):
    with skip_if_unavailable("RabbitMQ", optional=optional):
        raise Unavailable("no mirror")
"""


@pytest.mark.parametrize(("require", "summary"), [("mysql", "2 skipped"), ("mysql,amqp", "1 failed, 1 skipped")])
def test_a_missing_server_is_a_named_skip_unless_it_is_required(tmp_path, require, summary):
    (tmp_path / "test_probe.py").write_text(PROBE)
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "SETTLEMENT_REQUIRE": require}
    command = [sys.executable, "-m", "pytest", "-ra", "-p", "tests.support.availability"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | environment, check=False, capture_output=True, text=True
    )
    assert summary in done.stdout
    assert "RabbitMQ is unavailable: no mirror" in done.stdout
