"""How the embedded service says no."""

from __future__ import annotations

from collections.abc import Mapping

__all__ = ["ServiceError"]


class ServiceError(Exception):
    """A call that fails. `code`: a status code's name; `ids`: what is said of each, under exactly-once delivery."""

    def __init__(self, code: str, why: str, ids: Mapping[str, str] | None = None) -> None:
        super().__init__(f"{code}: {why}")
        self.code = code
        self.why = why
        self.ids = ids or {}
