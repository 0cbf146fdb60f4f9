"""The pages that the source code cites."""

import re

import pytest

from tests.support.programs import ROOT
from tests.support.public_api import PACKAGES


@pytest.mark.slow
def test_the_pages_that_the_source_cites_exist():
    source = "".join(path.read_text() for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    cited = set(re.findall(r"docs/[\w/-]+\.md", source))
    assert cited
    assert [page for page in cited if not (ROOT / page).exists()] == []
