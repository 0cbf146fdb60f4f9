"""The sources of the API reference. `tests/lint` builds it."""

import re

from tests.support.programs import ROOT
from tests.support.public_api import MODULES


def test_every_public_module_is_documented_once():
    pages = "".join(page.read_text() for page in (ROOT / "docs/api").glob("*.md"))
    assert sorted(re.findall(r"public-module:: (\S+)", pages)) == sorted(MODULES)
