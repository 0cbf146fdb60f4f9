"""Generate the tables of docs/performance.md from the recorded results."""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from benchmarks.result import CPU, RATE, Result

RESULTS: Final = Path(__file__).with_name("results.json")
PAGE: Final = Path(__file__).parents[1] / "docs" / "performance.md"
CHART_FOLDER: Final = PAGE.with_name("charts")

SECTIONS: Final = {
    "growth": r"\w+-growth",
    "ordered": r"\w+-ordered",
    "backlog": "postgres-burst|sqlite-scheduled",
    "payload-memory": "payload-memory",
    "memory": "memory",
    "amqp-metrics": "amqp-metrics",
    "amqp-publish": "amqp-publish",
    "amqp-artemis": "amqp-artemis",
    "amqp": "amqp",
    "pubsub": "pubsub",
    "failures": r"postgres-latency-failures|\w+-dead-letters",
    "latency": r"\w+-latency",
    "firm-default": ".*-firm-queue-default",
    "postgres-publish": "postgres-publish",
    "postgres": "postgres",
    "mysql": "mysql",
    "sqlite": "sqlite",
}
"""A case belongs to the first section whose pattern matches the start of its name."""
CHARTS: Final = {
    "amqp": "AMQP consumers",
    "pubsub": "Pub/Sub",
    "postgres": "PostgreSQL consumers",
    "mysql": "MariaDB and MySQL consumers",
    "sqlite": "SQLite consumers",
}
"""The titles of the sections that have a chart."""

_BLOCK: Final = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end generated -->)", re.DOTALL)
_SHORT_UNITS: Final = {RATE: "msg/s", CPU: "CPU µs"}


def sections(results: list[Result]) -> dict[str, list[Result]]:
    """Group the results by section."""
    grouped: dict[str, list[Result]] = {name: [] for name in SECTIONS}
    for result in results:
        grouped[next(name for name, pattern in SECTIONS.items() if re.match(pattern, result.case))].append(result)
    return grouped


def fingerprint(results: list[Result]) -> str:
    """Return a hash of a chart's data. The SVG stores it, so that a test can detect a stale chart."""
    return hashlib.sha256(repr([(each.case, each.peer_name, each.rounds) for each in results]).encode()).hexdigest()


def number(value: float) -> str:
    """Format a figure with three significant digits and at most two decimals."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.{max(0, 3 - len(str(int(rounded))))}f}"


def render(page: str, results: list[Result]) -> str:
    """Return the page with its generated blocks replaced."""
    blocks = {name: _section(name, rows) for name, rows in sections(results).items()}
    blocks["environment"] = _environment(results)
    return _BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n{match[3]}", page)


def _table(rows: Iterable[Iterable[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _section(name: str, results: list[Result]) -> str:
    if not results:
        return "No results are recorded."
    parts = [f"![{CHARTS[name]}: the ratios of the table below](charts/{name}.svg)"] if name in CHARTS else []
    for unit in dict.fromkeys(result.unit for result in results):
        short = _SHORT_UNITS.get(unit, unit)
        rows = [
            ["Case", "Peer", f"Ours, {short}", f"Peer, {short}", "Ratio", "Range"],
            ["---", "---", "--:", "--:", "--:", "--:"],
        ]
        previous = None
        for result in (each for each in results if each.unit == unit):
            ours = "same" if result.rounds["ours"] == previous else number(result.ours)
            ratio = f"**{number(result.ratio)}**" if result.ratio < 1 else number(result.ratio)
            spread = f"{number(min(result.rounds['ratio']))}–{number(max(result.rounds['ratio']))}"
            if result.environment.get("quick"):
                spread += " †"
            rows.append([f"`{result.case}`", result.peer_name, ours, number(result.peer), ratio, spread])
            previous = result.rounds["ours"]
        parts.append(_table(rows))
    return "\n\n".join(parts)


def _environment(results: list[Result]) -> str:
    environments = [result.environment for result in results]
    versions: dict[str, set[str]] = defaultdict(set)
    for environment in environments:
        for name, version in environment["versions"].items():
            versions[name].add(version)
    rounds = [len(result.rounds["ratio"]) for result in results if result.unit != "MB"]
    labels = {"date": "Date", "hardware": "Hardware", "system": "System", "file_system": "File system of the data"}
    rows = [
        ["Item", "Value"],
        ["---", "---"],
        *([label, "; ".join(sorted({each[key] for each in environments}))] for key, label in labels.items()),
        ["Rounds per case", f"{min(rounds)} to {max(rounds)}"],
        ["Versions", ", ".join(f"{name} {' and '.join(sorted(found))}" for name, found in versions.items())],
    ]
    quick = any(each["quick"] for each in environments)
    return ("Rows marked † were measured with `--quick`: fewer messages and rounds.\n\n" if quick else "") + _table(
        rows
    )
