"""The FastAPI service, whose server is a task of its lifespan, with a failing receiver and the command line."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "webhooks.py"

pytestmark = [pytest.mark.servers, pytest.mark.sqlite]


@pytest.mark.long
@pytest.mark.parametrize("outage", ["0.5", "30"])
def test_every_event_arrives_despite_an_outage_and_a_rejection(tmp_path, outage):
    log = tmp_path / "service.log"
    command = [sys.executable, EXAMPLE, "--outage", outage, "--log", log]
    result = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)

    assert result.returncode == 0, result.stderr + log.read_text()
    assert re.search(r"delivered 60 of 60, after [1-9]\d* failed attempts", result.stdout)
    assert "refunded" in result.stdout, "the dead letter is listed"
    assert result.stdout.endswith("exited with status 0\nthe receiver has 61 of 61 events\n")
    assert "answered with status 503" in log.read_text()
    assert "/hook" not in log.read_text()
