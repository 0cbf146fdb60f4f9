"""The recorded results, and the pages that show them."""

import re

import attrs
import pytest

from tests.chaos import page, results
from tests.chaos.checker import Cell, Miss
from tests.chaos.configurations import of_server

TEXT = "".join(path.read_text(encoding="utf-8") for path in page.PAGES)
RUN = {"server": "postgres", "version": "18", "seed": 1, "commit": "abc", "date": "2030-01-01", "load": 0.5}
SOUND = Cell("lease", "reset", 10, 0, 0, 0, 1, 0, 2.0, None, held=True, misses=())
SKIPPED = RUN | {"fault": "reset", "skipped": "not run", "reason": "No time."}


def row(**changes):
    return RUN | attrs.asdict(attrs.evolve(SOUND, **changes))


@pytest.mark.slow
def test_the_pages_match_the_results():
    assert page.render(TEXT, results.load()) == TEXT, "run tests/chaos/report"


def test_the_readme_explains_every_fault():
    method = page.README.read_text(encoding="utf-8").partition("<!-- generated")[0]
    assert [name for name in map(page.row_name, page.FAULTS) if f"`{name}`" not in method] == []


def test_the_page_explains_exactly_the_recorded_misses():
    missed = [each for each in results.load() if each.get("misses") and each["server"] != page.EMULATOR]
    explained = re.findall(r"(?m)^\*\*(.+), `(.+)`\.\*\*", TEXT)
    assert set(explained) == {(page.TITLES[each["server"]], each["fault"]) for each in missed}


def test_no_total_includes_a_configuration_that_is_gone():
    """A run replaces only its own cells, so those of a deleted configuration must be deleted with it."""
    recorded = {(each["server"], each["configuration"]) for each in results.load() if "messages" in each}
    assert [(server, name) for server, name in recorded if name not in of_server(server)] == []


def test_one_configuration_makes_a_miss():
    stalled = row(configuration="row-lock", seconds_to_recover=None, misses=(Miss("time to recover", "Too slow."),))
    assert "| `reset` | **miss** |" in page.render(TEXT, [row(), stalled])
    summary = page.summary([row(), stalled])
    assert "| `reset` | 20 | 0 | 2 | 0 | did not | 0 | **1 of 2 miss** |" in summary
    assert "MISS reset, row-lock: Too slow." in summary


def test_the_kills_share_a_row_with_their_slowest_recovery_and_their_losses():
    rows = [
        row(fault="kill-received", seconds_to_recover=9.0),
        row(fault="kill-during-delay", lost=1, lost_as_documented=1),
    ]
    text = page.render(TEXT, rows)
    assert "| `kill-*` | 9.0† |" in text
    assert "| PostgreSQL 18 | 20 | 1 (1 †) | 2 | 0 |" in text


def test_a_fault_that_was_not_made_has_no_figures():
    text = page.render(TEXT, [SKIPPED, row(fault="freeze"), row(fault="delay") | {"server": "mysql"}])
    assert "| `freeze` | 2.0 | – |" in text
    assert "| `reset` |" not in text
    assert re.search("There is no result for .*`reset`", text)
    assert "| `reset` |  |  |  |  |  |  | Not run. No time. |" in page.summary([SKIPPED])


def test_the_page_counts_every_fault_and_configuration_of_a_full_run():
    counts = {"uncounted": 2, "skipped": 30}
    rows = [
        row(fault=fault, configuration=name, exercised=counts) | {"server": server}
        for server in ("postgres", page.EMULATOR)
        for fault in page.FAULTS
        for name in of_server(server)
    ]
    text, cells = page.render(TEXT, rows), len(page.FAULTS) * len(of_server("postgres"))
    assert "There is no result" not in text
    assert f"| PostgreSQL 18 | {10 * cells:,} | 0 | {cells:,} | 0 |" in text
    assert f"included {2 * cells:,} retries that used no attempt" in text
    assert f"misses in 0 of {len(rows) - cells} combinations" in text


def test_a_row_need_not_say_what_it_exercised():
    bare = {name: value for name, value in row().items() if name != "exercised"}
    assert "No counts are recorded." in page.render(TEXT, [bare])


def test_a_run_replaces_only_its_own_cells(tmp_path):
    file = tmp_path / "results.json"
    results.merge_into(file, [SKIPPED])
    results.merge_into(file, [row(), row(configuration="row-lock")])
    results.merge_into(file, [row(messages=99), SKIPPED])
    recorded = [(each["configuration"], each["messages"]) for each in results.load(file)]
    assert recorded == [("lease", 99), ("row-lock", 10)]


def test_the_trials_of_sets_have_a_table_of_their_own():
    trial = {"fault": "sets", "configuration": "quiet", "figures": {"Statements": 1200}, "bounds": {"Statements": 100}}
    rows = [RUN | trial | {"misses": [attrs.asdict(Miss("figure", "Too many."))]}]
    text = page.render(TEXT, [row(), *rows])
    assert "| `quiet` | Statements | 100 | 1,200 |\n|  | Result |  | **miss** |" in text
    assert "| PostgreSQL 18 | 10 |" in text
    assert "MISS sets, quiet: Too many." in page.summary(rows)
