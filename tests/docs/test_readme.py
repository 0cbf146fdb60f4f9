"""The outcome tables, and the README's claims about files and package names."""

from __future__ import annotations

import itertools
import re
from pathlib import Path
from typing import Any

import pytest

from settlement import (
    Ack,
    Copies,
    Delivery,
    Drop,
    Hold,
    Native,
    Policy,
    Retry,
    RetryAfter,
    Stored,
    amqp,
    memory,
    pubsub,
    sql,
)
from tests.support.programs import ROOT, python

README = (ROOT / "README.md").read_text()
OUTCOMES = ("`Ack()`", "`Retry()`", "`RetryAfter(9)`", "`Drop()`")


def delivery(attempt: int) -> Delivery[bytes]:
    return Delivery(
        body=b"", message=b"", headers={}, attempt=attempt, redelivery_count=attempt - 1, source="q", id="1", key=None
    )


class DelayTable:
    name = "its table"


def plans() -> dict[str, list[str]]:
    """Describe each source's plan for the four outcomes, and for a retry and an uncounted delay at the limit."""
    own = "its queue"
    lease, row, lock = sql.Lease(), sql.RowLock(), sql.AdvisoryLock("{id}")
    sources: list[tuple[str, Any, Any]] = [
        ("memory", memory.decide, memory.Facts(own, Native())),
        ("memory, `Copies()`", memory.decide, memory.Facts(own, Copies())),
        ("SQL, lease", sql.decide, sql.Facts(own, lease, has_attempt=True, has_retry_after=True, has_group=False)),
        ("SQL, row lock", sql.decide, sql.Facts(own, row, has_attempt=True, has_retry_after=True, has_group=False)),
        ("SQL, advisory", sql.decide, sql.Facts(own, lock, has_attempt=True, has_retry_after=True, has_group=False)),
        ("AMQP, `Copies()`", amqp.decide, amqp.Facts(own, Copies())),
        ("AMQP, `Hold(…)`", amqp.decide, amqp.Facts(own, Hold(10))),
        ("AMQP, `Native()`", amqp.decide, amqp.Facts(own, Native())),
        ("AMQP, `Stored(…)`", amqp.decide, amqp.Facts(own, Stored(DelayTable()))),
        ("AMQP, at most once", amqp.decide, amqp.Facts(own, Copies(), amqp.AT_MOST_ONCE)),
        ("Pub/Sub", pubsub.decide, pubsub.Facts("subscription", 5)),
    ]
    policy = Policy(max_attempts=5, dead_letter="D")
    rows = {}
    for name, decide, facts in sources:
        cells = [decide(outcome, delivery(1), facts, policy) for outcome in (Ack(), Retry(), RetryAfter(9), Drop())]
        cells.append(decide(Retry(), delivery(5), facts, policy))
        cells.append(decide(RetryAfter(9, counted=False), delivery(5), facts, policy))
        rows[name] = [str(cell) for cell in cells]
    return rows


def table(page: str, first_heading: str) -> list[list[str]]:
    """Return the cells of a Markdown table, including its headings."""
    lines = page[page.index(f"| {first_heading} |") :].splitlines()
    return [line[2:-2].split(" | ") for line in itertools.takewhile(bool, lines) if not line.startswith("|-")]


def test_the_full_outcome_table_matches_the_decision_tables() -> None:
    headings, *rows = table((ROOT / "docs/concepts.md").read_text(), "Source")

    assert headings[1:] == [*OUTCOMES, "Retry limit reached", "`RetryAfter(9, counted=False)` at the limit"]
    assert rows == [[source, *cells] for source, cells in plans().items()]


def test_the_short_outcome_table_matches_the_decision_tables() -> None:
    outcomes, _meanings, *columns = zip(*table(README, "Outcome"), strict=True)

    assert outcomes[1:] == OUTCOMES
    assert columns == [(source, *plans()[source][:4]) for source in ("SQL, lease", "AMQP, `Hold(…)`", "Pub/Sub")]


@pytest.mark.parametrize(
    ("user_file", "found"), [("links.py", False), ("links/__init__.py", False), ("links/x.txt", True)]
)
@pytest.mark.servers
def test_a_user_module_named_links_hides_the_library(user_file: str, found: bool, tmp_path: Path) -> None:
    """A module or package hides it, but a plain directory does not."""
    (tmp_path / user_file).parent.mkdir(exist_ok=True)
    (tmp_path / user_file).touch()
    (tmp_path / "app.py").write_text("from links.memory import MemoryBroker")

    ran = python(tmp_path, "app.py")

    assert (ran.returncode == 0) is found
    assert ("No module named 'links.memory'" in ran.stderr) is not found


@pytest.mark.parametrize("command", sorted(set(re.findall(r"(?:examples|tests|benchmarks)/[a-z]+(?:\.py)?", README))))
def test_the_commands_in_the_readme_exist(command: str) -> None:
    assert (ROOT / command).exists()
