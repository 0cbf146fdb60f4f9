"""`benchmarks/run --against` gives each side its own library, and tells a skipped case from a failed one."""

import shutil
import subprocess

import pytest

from benchmarks import against, main

pytestmark = pytest.mark.slow


CASES = """
import subprocess, sys
import links
from benchmarks.rounds import Comparison, Peer
from benchmarks.sql.pickup_rounds import Pickup
from benchmarks.sql.processes import ROOT
from benchmarks.stopwatch import Delays

def in_child():
    return float(subprocess.check_output([sys.executable, "-E", "-c", "import links; print(links.SPEED)"], cwd=ROOT))

def comparisons(*, quick):
    def case(name, ours):
        return Comparison(ours, [Peer(name, "never runs", lambda: 1 / 0)], 3)

    yield case("fake-new-feature", lambda: links.NEW)
    yield case("fake-broken", lambda: links.OLD)
    yield case("fake-own", lambda: links.SPEED)
    yield case("fake-child", in_child)
    yield Pickup(lambda: Delays(1, 1 / links.SPEED, 0), [], 3, figures={"fake-p99": "p99"})
    from links import NEW
    yield case("fake-late-1", lambda: NEW)
    yield case("fake-late-2", lambda: NEW)
"""


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A repository whose working tree has a library that is three times as fast as its commit's."""
    shutil.copytree(against.ROOT / "benchmarks", tmp_path / "benchmarks")
    (tmp_path / "tests").symlink_to(against.ROOT / "tests")
    for name in against.LIBRARY:
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("SPEED = OLD = 2")
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", *against.LIBRARY], ["commit", "-m", "Old"]):
        subprocess.run([*git, *arguments], check=True, capture_output=True, cwd=tmp_path)
    (tmp_path / "links" / "__init__.py").write_text("SPEED = NEW = 6")
    (tmp_path / "benchmarks" / "fake.py").write_text(CASES)
    monkeypatch.setattr(against, "ROOT", tmp_path)
    monkeypatch.setattr(main, "MODULES", {"fake": "fake"})
    monkeypatch.setattr("benchmarks.rounds._run", lambda side: side())  # pytest-timeout needs SIGALRM
    return tmp_path


def test_each_side_runs_its_own_library(checkout, capsys):
    assert main.main(["--against", "HEAD"]) == 1
    output, errors = capsys.readouterr()
    lines = {line.split()[0]: line for line in output.splitlines()}
    assert f"links from {checkout / 'links'};" in lines["working"]
    assert str(checkout) not in lines["HEAD:"]
    for case in ("fake-own", "fake-child", "fake-p99"):
        assert "ratio  3.00  (HEAD)" in lines[case]
    for case in ("fake-new-feature:", "fake-late-1:", "fake-late-2:"):
        assert "skipped: HEAD cannot run it" in lines[case]
        assert "NEW" in lines[case]
    assert errors.endswith("failed: fake-broken\n")


def test_only_the_selected_cases_run(checkout, capsys):
    assert main.main(["--against", "HEAD", "--only", "fake-own"]) == 0
    assert "\n1 cases in" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [(["--against", "nonesuch"], "cannot export"), (["--against", "HEAD", "--json", "results.json"], "not allowed")],
)
def test_bad_arguments_are_refused(checkout, capsys, monkeypatch, arguments, message):
    monkeypatch.chdir(checkout)
    with pytest.raises(SystemExit):
        main.main(arguments)
    assert message in capsys.readouterr().err
