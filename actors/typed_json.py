"""Typed JSON messages."""

from links.typed_json import from_json, to_json

__all__ = ["from_json", "to_json"]
