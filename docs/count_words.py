#!/usr/bin/env python3
"""Print the lengths of the manual and the changelog, and fail if one exceeds its limit.

Words are counted as `wc -w` counts them, with the code and the bars of tables.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
APPENDICES = ("performance", "fault-lab", "architecture", "writing-a-transport")


def read(*pages: Path) -> str:
    """Return the text of the pages, one after another."""
    return "\n".join(page.read_text(encoding="utf-8") for page in pages)


def limited_texts() -> Iterator[tuple[str, str, int]]:
    """Yield the name of each text that has a limit, the text, and the most words that it may have."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    body = read(*(page for page in pages if page.stem not in APPENDICES))
    tables = "\n".join(line for line in body.splitlines() if line.lstrip().startswith("|"))
    yield "the manual", read(*pages), 43_000
    yield "the manual without its appendices", body, 34_000
    yield "the tables outside the appendices", tables, len(body.split()) // 5
    yield "the README", read(ROOT / "README.md"), 900

    _, latest, *earlier = read(ROOT / "CHANGELOG.md").split("\n## ")
    yield "the changelog's latest entry", latest, 400
    for entry in earlier:
        yield f"the changelog of {entry.split()[0]}", entry, 500


def main() -> int:
    """Write a line for each limit, and return the exit status."""
    status = 0
    for name, text, limit in limited_texts():
        words = len(text.split())
        line = f"{name}: {words:,} of {limit:,} words"
        if words > limit:
            line += " -- too long; leave something out"
            status = 1
        sys.stdout.write(f"{line}\n")
    return status


if __name__ == "__main__":
    sys.exit(main())
