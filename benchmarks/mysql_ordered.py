"""`mysql-ordered*`: see `benchmarks.ordered_rounds`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from benchmarks.mysql_rounds import execute, servers
from benchmarks.ordered_rounds import cases
from benchmarks.rounds import Comparison


def comparisons(*, quick: bool) -> Iterator[Comparison]:
    for kind, url, versions in servers():
        yield from cases("mysql", f"-{kind}", url, partial(execute, url), versions, quick=quick)
