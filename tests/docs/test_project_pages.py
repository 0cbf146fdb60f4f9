"""The list of public modules, and the pages that the source code cites."""

import pkgutil
import re

import pytest

from tests.support.manual_pages import Page
from tests.support.programs import ROOT
from tests.support.public_api import MODULES, PACKAGES

PUBLIC = Page("compatibility").text.partition("## Public modules\n\n")[2].split("\n\n")
"""The paragraphs of that section."""
OUR_NAME = r"`((?:actors|links\.)[\w.]*)`"


def test_the_compatibility_page_lists_the_modules_that_are_checked():
    _introduction, modules, *_ = PUBLIC
    listed = set(re.findall(OUR_NAME, modules))
    assert listed == {name for name in MODULES if not name.startswith("settlement")}


@pytest.mark.amqp
@pytest.mark.parametrize("name", re.findall(OUR_NAME, PUBLIC[2]))
def test_the_further_public_names_exist(name):
    pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    assert pkgutil.resolve_name(name)


@pytest.mark.slow
def test_the_pages_that_the_source_cites_exist():
    source = "".join(path.read_text() for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    cited = set(re.findall(r"docs/[\w/-]+\.md", source))
    assert cited
    assert [page for page in cited if not (ROOT / page).exists()] == []
