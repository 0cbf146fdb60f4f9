"""The packages of the library, and the names that its public modules export."""

import ast
import functools

from tests.support.source_code import PATHS, name_of

PACKAGES = ("actors", "links", "settlement")


@functools.cache
def exports() -> dict[str, list[str]]:
    """Map each module that has an `__all__` to its value. Nothing is imported, so this needs no driver."""
    found = {}
    for path in PATHS:
        if "__all__" in (source := path.read_text()):
            for statement in ast.parse(source).body:
                match statement:
                    case ast.Assign([ast.Name("__all__")], value) | ast.AnnAssign(ast.Name("__all__"), _, value):
                        found[name_of(path)] = ast.literal_eval(value)
    return found
