"""Typed JSON messages."""

from links._typed_json import from_json, to_json

__all__ = ["from_json", "to_json"]
