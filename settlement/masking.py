"""Hides the secrets that URLs carry, in text that is not the library's own, such as that of a handler's exception."""

from __future__ import annotations

import re
from typing import Final

_AFTER_SCHEME: Final = re.compile(r"(?<=://)(?:(?!://)\S)+")
"""Matches what follows the scheme of a URL, up to white space or the next URL."""
_START_OF_PASSWORD: Final = re.compile(r"[^/:]*:(?!\d+/)")
"""Matches a user name and the colon after it, but not a host and its port."""
_PARAMETER: Final = re.compile(r"""(?<=\S)([?&#][^\s=?&#'"]+=)[^\s&'"]+""")
"""Matches a parameter of a query or a fragment. It needs no scheme, because some HTTP clients quote only the path."""


def mask_urls(text: str) -> str:
    """Replace the user, the password and the query values of each URL in a text with asterisks."""
    return _PARAMETER.sub(r"\1***", _AFTER_SCHEME.sub(_without_credentials, text))


def _without_credentials(found: re.Match[str]) -> str:
    address = found[0]
    # People paste passwords without escaping them, so one may contain a slash.
    before_path = address if _START_OF_PASSWORD.match(address) else address.partition("/")[0]
    end = before_path.rfind("@")
    return address if end < 0 else f"***{address[end:]}"
