"""The document service: its demonstration, and its own tests, which need an interpreter with crash points."""

import shutil

import pytest

from tests.support.child_pytest import run_pytest
from tests.support.programs import ROOT, python

pytestmark = [pytest.mark.servers, pytest.mark.sqlite]


@pytest.mark.long
def test_each_document_is_charged_for_once_despite_a_kill_and_a_cancellation(tmp_path):
    log = tmp_path / "workers.log"
    result = python(tmp_path, ROOT / "examples" / "documents.py", "--log", log)

    assert result.returncode == 0, result.stdout + result.stderr + log.read_text()
    assert "finished finished, 1 failed finished cancelled" in " ".join(result.stdout.split())
    assert result.stdout.endswith("each finished document was charged for once\n")


@pytest.mark.parametrize("which", ["not despite_a_crash", pytest.param("despite_a_crash", marks=pytest.mark.long)])
def test_its_own_tests_pass(tmp_path, which):
    shutil.copytree(ROOT / "examples" / "document_service", tmp_path / "examples" / "document_service")
    results = run_pytest(tmp_path, "-otrio_mode=true", "examples/document_service", "-k", which)

    assert results
    assert {name: result.text for name, result in results.items() if result.outcome != "passed"} == {}
