"""docs/performance.md shows the recorded results, and the benchmark runner records them correctly."""

import json
import sys
from types import SimpleNamespace

import pytest

from benchmarks import main, page
from benchmarks.result import CPU, RATE, Result, load
from benchmarks.rounds import Comparison, Peer
from benchmarks.stopwatch import Timing

RESULTS = load(page.RESULTS)
TEXT = page.PAGE.read_text(encoding="utf-8")


def test_tables_match_the_results():
    assert page.render(TEXT, RESULTS) == TEXT, "run benchmarks/report"


@pytest.mark.parametrize(
    "case", ["postgres-single-100-pgqueuer", "pubsub-consume-100", "amqp-read-1000", "amqp-read-1000-rhea"]
)
def test_the_readme_quotes_the_results(case):
    (result,) = [each for each in RESULTS if each.case == case]
    rows = (page.PAGE.parents[1] / "README.md").read_text(encoding="utf-8").splitlines()
    assert any(f"| {page.number(result.ours)} " in row and f": {page.number(result.peer)} " in row for row in rows)


def test_every_result_has_exactly_one_row():
    assert [each.case for each in RESULTS if TEXT.count(f"| `{each.case}` |") != 1] == []


def test_every_group_of_cases_has_results():
    assert [name for name in main.MODULES if not any(each.case.startswith(name) for each in RESULTS)] == []


@pytest.mark.parametrize("name", page.CHARTS)
def test_chart_matches_the_results(name):
    svg = (page.CHART_FOLDER / f"{name}.svg").read_text(encoding="utf-8")
    assert page.fingerprint(page.sections(RESULTS)[name]) in svg, "run benchmarks/report"


@pytest.mark.parametrize(
    ("unit", "cells"), [(RATE, "12,300 | 1,000 | 12.3 | 9.00–20.0"), (CPU, "8.00 | 2.00 | **0.25** | 0.20–0.50")]
)
def test_a_higher_rate_wins_and_more_cpu_time_loses(unit, cells):
    ours = [Timing(cpu=4, rate=9_000), Timing(cpu=10, rate=20_000), Timing(cpu=8, rate=12_345)]
    result = Result.of("memory-x", "other", unit, ours, [Timing(cpu=2, rate=1_000)] * 3)
    assert page._section("memory", [result]).endswith(f"| `memory-x` | other | {cells} |")


def test_a_run_survives_failures_and_can_be_updated(monkeypatch, tmp_path, capsys):
    def comparisons(*, quick):
        yield Comparison(lambda: 1 / 0, [Peer("fake-ours-fails", "", lambda: 1)], 3)
        peers = [
            Peer("fake-peer-fails", "", lambda: 1 / 0),
            Peer("fake-a", "", lambda: 1),
            Peer("fake-b", "", lambda: 1),
        ]
        yield Comparison(lambda: 5 if quick else 2, peers, 3)

    monkeypatch.setattr(main, "MODULES", {"broken": "no_such_module", "fake": "fake"})
    monkeypatch.setitem(sys.modules, "benchmarks.fake", SimpleNamespace(comparisons=comparisons))
    monkeypatch.setattr("benchmarks.rounds._run", lambda side: side())  # pytest-timeout needs SIGALRM
    path = tmp_path / "results.json"

    assert main.main(["--json", str(path)]) == 1
    assert "failed: remaining cases of no_such_module, fake-ours-fails, fake-peer-fails\n" in capsys.readouterr().err
    assert main.main(["--json", str(path), "--update", "--quick", "--only", "fake-b"]) == 0
    assert {each["case"]: each["ratio"] for each in json.loads(path.read_text())} == {"fake-a": 2, "fake-b": 5}
