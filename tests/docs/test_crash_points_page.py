"""The three handlers of docs/crash-points.md get the verdicts, and the report, that the page shows."""

import re

import pytest

from tests.support.child_pytest import run_pytest
from tests.support.programs import ROOT

pytestmark = [pytest.mark.servers, pytest.mark.sqlite]

BANK = "def connect():\n    raise ConnectionError\n"
FAKES = """
class FakeBank:
    def __init__(self):
        self.charges = []
        self.keys = set()
        self.paid = set()

    async def is_paid(self, order):
        return order in self.paid

    async def mark_paid(self, order):
        self.paid.add(order)

    async def charge(self, order, idempotency_key=None):
        if idempotency_key is None or idempotency_key not in self.keys:
            self.charges.append(order)
            self.keys.add(idempotency_key)
"""
CHARGE = "        await bank.charge(order)\n"
MARK = "        await bank.mark_paid(order)\n"


@pytest.mark.long
def test_only_the_idempotency_key_passes(tmp_path, monkeypatch):
    page = (ROOT / "docs" / "crash-points.md").read_text()
    handler, test, report, with_key = re.findall(r"```\w+\n(.*?)```", page, re.DOTALL)
    monkeypatch.setenv("DATABASE_URL", "sqlite:///absent/shop.db")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # Two versions of the handler have the same size.
    (tmp_path / "bank.py").write_text(BANK)
    (tmp_path / "fakes.py").write_text(FAKES)
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["links.testing.pytest_plugin"]\n')
    (tmp_path / "test_payments.py").write_text(test)

    def verdict(code):
        (tmp_path / "payments.py").write_text(code)
        [result] = run_pytest(tmp_path, "-otrio_mode=true").values()
        return result

    charging_first = verdict(handler)
    assert "assert [7, 7] == [7]" in charging_first.text
    for line in report.splitlines():
        assert line in charging_first.text

    marking_first = verdict(handler.replace(CHARGE + MARK, MARK + CHARGE))
    assert "assert [] == [7]" in marking_first.text
    assert re.search(r"NEVER ran +payments.py:\d+: bank.charge\(order\)", marking_first.text)

    assert verdict(handler.replace(CHARGE, with_key)).outcome == "passed"
