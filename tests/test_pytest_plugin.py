"""The pytest plugin. The blocks of docs/testing.md use the memory, SQLite and AMQP fixtures under pytest-trio."""

import tomllib

import pytest

from actors import Subscription, open_runtime
from links.testing.pytest_plugin import embedded_pubsub, pubsub_broker
from tests.support.programs import ROOT, python

__all__ = ["embedded_pubsub", "pubsub_broker"]


def test_installing_the_library_registers_no_plugin():
    """An entry point would break pytest in any project with a package named `links`."""
    assert "pytest11" not in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"].get("entry-points", {})


@pytest.mark.servers
def test_the_plugin_needs_neither_pytest_trio_nor_an_extra(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    (tmp_path / "test_it.py").write_text(
        "import sys\n"
        "def test_it(memory_broker):\n"
        "    assert not {'links.sql', 'links.amqp', 'links.pubsub', 'msgspec', 'pydantic'} & set(sys.modules)\n"
    )
    result = python(tmp_path, "-m", "pytest", "-Werror", "-p", "links.testing.pytest_plugin")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.pubsub
@pytest.mark.servers
async def test_the_pubsub_fixtures_share_a_service(pubsub_broker, embedded_pubsub):
    sizes = []

    async def handle(delivery):
        sizes.append(embedded_pubsub.size("projects/test-project/subscriptions/jobs"))

    async with open_runtime(Subscription(pubsub_broker.subscription("jobs", create_with_topic="jobs"), handle)) as r:
        await pubsub_broker.publisher("jobs").publish(b"job")
        await r.wait_for("jobs", acked=1, within=60)
    assert sizes == [1]
