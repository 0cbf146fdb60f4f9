"""Typed JSON messages. pydantic converts its own types, and msgspec all others. Each is imported on first use."""

from __future__ import annotations

import dataclasses
import importlib
import sys
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar, cast, overload

from links.extras import missing_extra

__all__ = ["from_json", "to_json"]

T = TypeVar("T")

_TEXT: Final = (bytes, bytearray, str)
_REPORTED_FIELDS: Final = 5


@overload
def from_json(model: type[T], *, lax: bool = False) -> Callable[[object], T]: ...
@overload
def from_json(model: object, *, lax: bool = False) -> Callable[[object], Any]: ...
def from_json(model: object, *, lax: bool = False) -> Callable[[object], Any]:
    """Create a decoder that parses and validates JSON, as in `Subscription(…, decode=from_json(Order))`.

    Args:
        model: A pydantic model or `TypeAdapter`, a `msgspec.Struct`, an attrs class, a dataclass, a `TypedDict`, or a
            container or union such as `list[Order]`.
        lax: Whether to convert values of another JSON type by the library's lax rules, such as `"2"` or `2.0` to an
            `int`. pydantic does that by default, and with this option even for a model that is declared strict. Rows
            are converted without it, unless a pydantic model is declared strict.

    Returns:
        A function that converts a body, or the row of a table in row mode. For an invalid message it raises
        `ValueError`, which names the field without quoting the body. Other exceptions from validators propagate.

    Raises:
        TypeError: `model` or one of its fields cannot be decoded from JSON. This is checked now, because every message
            would otherwise count as undecodable.
        ModuleNotFoundError: `model` is not a pydantic type, and the `json` extra is not installed.
    """
    name = model.__qualname__ if isinstance(model, type) else repr(model)
    try:
        return _pydantic_decoder(model, lax) if _is_pydantic_type(model) else _msgspec_decoder(model, name, lax)
    except (TypeError, NameError) as error:
        raise TypeError(f"from_json() cannot decode {name}: {error}") from error


def to_json(message: object) -> bytes:
    """Encode a message as JSON, as in `await publisher.publish(to_json(order))`.

    Args:
        message: An instance of a type that `from_json` accepts. pydantic models are written with their aliases and
            without computed fields.

    Returns:
        The body, in UTF-8.

    Raises:
        TypeError: The message contains a value that has no JSON form.
        ModuleNotFoundError: The message contains no pydantic model, and the `json` extra is not installed.
    """
    if "pydantic" in sys.modules and _has_pydantic_value(message):
        core = importlib.import_module("pydantic_core")
        try:
            return cast("bytes", core.to_json(message, by_alias=True, round_trip=True))
        except core.PydanticSerializationError as error:
            raise TypeError(f"to_json() cannot encode {type(message).__qualname__}: {error}") from error
    return cast("bytes", _msgspec().json.encode(message))


def _is_pydantic_type(model: object) -> bool:
    """Return whether an annotation, or one of its arguments, is something that only pydantic validates."""
    return (
        (isinstance(model, type) and hasattr(model, "__pydantic_validator__"))
        or getattr(model, "__module__", "").partition(".")[0] in ("pydantic", "annotated_types")
        or any(map(_is_pydantic_type, typing.get_args(model)))
    )


def _has_pydantic_value(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_has_pydantic_value, cast("dict[object, object]", value).values()))
    if isinstance(value, (list, tuple, set, frozenset)):
        return any(map(_has_pydantic_value, cast("Iterable[object]", value)))
    if hasattr(value, "__pydantic_serializer__"):
        return True
    fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else ()
    return any(_has_pydantic_value(getattr(value, field.name, None)) for field in fields)


def _pydantic_decoder(model: Any, lax: bool) -> Callable[[object], Any]:
    pydantic, strict = importlib.import_module("pydantic"), False if lax else None
    try:
        adapter = model if isinstance(model, pydantic.TypeAdapter) else pydantic.TypeAdapter(model)
        if hasattr(adapter, "rebuild"):  # since 2.10, an undefined annotation otherwise fails only on first use
            adapter.rebuild()
    except pydantic.PydanticUserError as error:
        raise TypeError(str(error)) from error

    def decode(message: object) -> Any:
        try:
            if isinstance(message, _TEXT):
                return adapter.validate_json(message, strict=strict)
            return adapter.validate_python(message, strict=strict, from_attributes=True)
        except pydantic.ValidationError as error:  # its text quotes the input, which would end up in the log
            problems = [
                f"{each['msg']} - at `{'.'.join(map(str, ('$', *each['loc'])))}`"
                for each in error.errors()[:_REPORTED_FIELDS]
            ]
            raise ValueError(f"invalid {error.title}: {'; '.join(problems)}") from None

    return decode


def _msgspec_decoder(model: object, name: str, lax: bool) -> Callable[[object], Any]:
    msgspec = _msgspec()
    parse = msgspec.json.Decoder(model, strict=not lax).decode
    for node in _type_nodes(msgspec.inspect.type_info(model), set()):
        cls = getattr(node, "cls", None)
        if _is_pydantic_type(cls):
            raise TypeError(f"it contains the pydantic type {cls!r}; pass pydantic.TypeAdapter({name}) instead")
        if isinstance(node, msgspec.inspect.CustomType) and cls is not object:
            raise TypeError(f"{cls!r} is not a type with a JSON form; use a model class, or write a decode function")

    def decode(message: object) -> Any:
        try:
            if isinstance(message, _TEXT):
                return parse(message)
            return msgspec.convert(message, model, strict=False, from_attributes=True)  # a column may hold 1 for True
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise ValueError(f"invalid {name}: {error}") from None

    return decode


def _type_nodes(node: Any, seen: set[int]) -> Iterator[Any]:
    """Yield each node of a possibly recursive `msgspec.inspect.type_info` result."""
    if isinstance(node, tuple):
        for each in cast("Iterable[object]", node):
            yield from _type_nodes(each, seen)
    elif type(node).__module__ == "msgspec.inspect" and id(node) not in seen:
        seen.add(id(node))
        yield node
        for field in node.__struct_fields__:
            yield from _type_nodes(getattr(node, field), seen)


def _msgspec() -> Any:
    try:
        import msgspec  # noqa: PLC0415 -- optional
    except ImportError as error:
        raise missing_extra("json", "typed JSON without a pydantic model", error) from error
    return msgspec


def encoder_for(model: object, decode: Callable[[object], object]) -> Callable[[object], bytes]:
    """Create the encoder of a job, which raises `TypeError` for a message that `decode` would not give back."""

    def encode(message: object) -> bytes:
        if isinstance(model, type) and not typing.is_typeddict(model) and not isinstance(message, model):
            raise TypeError(f"the message must be a {model.__qualname__}, not a {type(message).__qualname__}")
        body = to_json(message)
        try:
            decode(body)
        except ValueError as error:
            raise TypeError(str(error)) from None
        return body

    return encode
