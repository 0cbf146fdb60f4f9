"""The project's modules, each parsed once for all the tests that read source code."""

import ast
import functools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PATHS = sorted(path for top in ("settlement", "actors", "links") for path in (ROOT / top).rglob("*.py"))


def for_each(items: Sequence[Any]) -> Callable[[Callable[[Any], None]], Callable[[], None]]:
    """Make one test that checks every item and reports every failure: a pytest case costs more than such a check."""

    def decorate(check: Callable[[Any], None]) -> Callable[[], None]:
        def test() -> None:
            assert items
            failures = []
            for item in items:
                try:
                    check(item)
                except AssertionError as error:
                    failures.append(f"{item}: {error}")
            assert not failures, "\n".join(failures)

        return test

    return decorate


@functools.cache
def name_of(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


@functools.cache
def imports_and_docstrings(path: Path) -> list[ast.stmt]:
    """Return the imports and the constant statements at any depth. Keeping whole trees would slow every `gc` run."""
    return list(_find(ast.parse(path.read_text())))


def _find(node: ast.AST) -> Iterator[ast.stmt]:
    match node:
        case ast.Import() | ast.ImportFrom() | ast.Expr(ast.Constant()):
            yield node
        case _:
            for block in ("body", "orelse", "finalbody", "handlers", "cases"):
                for child in getattr(node, block, ()):
                    yield from _find(child)
