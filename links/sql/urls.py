"""Keep passwords out of the names and errors that are derived from a database URL.

A password with an unescaped delimiter can be read as part of the host, port or database, and drivers and servers quote
those in their errors. Such a URL may also be correct (a database may be named `a@b`), so it is used but not shown.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["ESCAPING", "HIDDEN_DETAILS", "HIDDEN_LOCATION", "is_ambiguous"]

ESCAPING: Final = "percent-encode the user, password and database, for example with urllib.parse.quote(text, safe='')"
HIDDEN_LOCATION: Final = "<hidden>"
"""Replaces the host and database in the name of a broker whose URL is ambiguous."""
HIDDEN_DETAILS: Final = (
    f"cannot connect. Details are hidden because the URL's host or database may contain part of a password; {ESCAPING}"
)
"""Replaces the driver's message when connecting to an ambiguous URL fails."""

_MISPLACED_PARAMETER: Final = re.compile(r"[?&;]\w*password=", re.IGNORECASE)


def is_ambiguous(credentials: str, location: str) -> bool:
    """Return whether `location` may contain part of a password.

    Args:
        credentials: What the parser took for the user and password, not decoded.
        location: The rest of the URL without its query, not decoded.
    """
    before, at, _ = location.rpartition("@")
    return bool(at and ":" in credentials + before) or bool(_MISPLACED_PARAMETER.search(credentials + location))
