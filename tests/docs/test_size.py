"""The manual stays short. Words are counted as `wc -w` counts them, with the code and the bars of tables."""

from tests.support.programs import ROOT

README = ROOT / "README.md"
PAGES = [README, *(ROOT / "docs").rglob("*.md")]
APPENDICES = [
    ROOT / "docs" / f"{name}.md" for name in ("performance", "fault-lab", "architecture", "writing-a-transport")
]
BODY = [page for page in PAGES if page not in APPENDICES]


def words(pages, *, in_tables=False):
    lines = [line for page in pages for line in page.read_text(encoding="utf-8").splitlines()]
    return sum(len(line.split()) for line in lines if not in_tables or line.lstrip().startswith("|"))


def test_the_manual_has_at_most_43000_words():
    assert words(BODY) + words(APPENDICES) <= 43_000


def test_at_most_34000_words_are_outside_the_appendices():
    assert words(BODY) <= 34_000


def test_the_readme_has_at_most_900_words():
    assert words([README]) <= 900


def test_at_most_a_fifth_of_the_words_outside_the_appendices_are_in_tables():
    assert words(BODY, in_tables=True) <= words(BODY) / 5
