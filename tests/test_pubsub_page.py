"""docs/pubsub.md: its program runs, and its numbers are those of the code."""

from __future__ import annotations

import re
from inspect import signature
from pathlib import Path

import pytest

pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")

from links.pubsub import PubSubBroker
from settlement.pubsub import CAP_RANGE
from tests.support.programs import python

PAGE = (Path(__file__).parent.parent / "docs" / "pubsub.md").read_text()

pytestmark = pytest.mark.pubsub


@pytest.mark.servers
def test_the_program_runs_as_it_stands(tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)

    ran = python(tmp_path, "-c", program)

    assert ran.returncode == 0, ran.stderr
    assert re.fullmatch(r"published as \S+\nshipping a lamp at attempt 2\n", ran.stdout)


def test_the_defaults_are_those_of_the_code() -> None:
    defaults = {name: each.default for name, each in signature(PubSubBroker.subscription).parameters.items()}

    assert f"`max_outstanding` ({defaults['max_outstanding']})" in PAGE
    assert f"`max_bytes` ({defaults['max_bytes'] >> 20} MiB)" in PAGE
    assert f"`max_lease`** ({defaults['max_lease']:.0f} s" in PAGE
    assert f"`ack_deadline`, {defaults['ack_deadline']} s" in PAGE
    assert f"{CAP_RANGE[0]} to {CAP_RANGE[-1]} attempts" in PAGE
