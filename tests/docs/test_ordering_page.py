"""The examples of docs/ordering.md."""

import pytest

from tests.support.manual_pages import Page

PAGE = Page("ordering")


@pytest.mark.slow
@pytest.mark.parametrize("block", [pytest.param(0, marks=pytest.mark.sqlite), 1], ids=["ordered", "serial_by"])
def test_a_program_prints_what_the_page_says(block, tmp_path):
    assert PAGE.run(tmp_path, block=block) == PAGE.blocks("text")[block]
