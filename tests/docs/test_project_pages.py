"""The list of public modules, and the pages that the source code cites."""

import re

import pytest

from tests.compat.public_api import MODULES, PACKAGES
from tests.support.manual_pages import Page
from tests.support.programs import ROOT


def test_the_compatibility_page_lists_the_modules_that_are_checked():
    section = Page("compatibility").text.partition("## Public modules")[2].partition("##")[0]
    listed = set(re.findall(r"`((?:actors|links\.)[\w.]*)`", section))
    assert listed == {name for name in MODULES if not name.startswith("settlement")}


@pytest.mark.slow
def test_the_pages_that_the_source_cites_exist():
    source = "".join(path.read_text() for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    cited = set(re.findall(r"docs/[\w/-]+\.md", source))
    assert cited
    assert [page for page in cited if not (ROOT / page).exists()] == []
