"""The manual lists the same limits as the suite."""

from tests.promises.limits import LIMITS
from tests.support.programs import ROOT


def test_guarantees_lists_exactly_the_limits_of_the_suite():
    page = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8")
    section = page.partition("\n## How they are tested\n")[2].partition("\n## ")[0]
    items = [item.partition("\n\n")[0] for item in section.split("\n* ")[1:]]
    assert [" ".join(item.split()) for item in items] == [limit.sentence for limit in LIMITS]
