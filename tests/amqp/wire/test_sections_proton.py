"""Message encoding and decoding compared with proton's, including the deliberate differences."""

import datetime as dt
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from links.amqp.wire.headers import WELL_KNOWN
from links.amqp.wire.messages import copy, encode, with_annotation
from links.amqp.wire.sections import split
from links.amqp.wire.values import Symbol, Timestamp, Undecodable
from settlement.attempts import RETRY_HEADER
from settlement.delivery import OutgoingMessage
from tests.faults.schedule import sized

pytestmark = pytest.mark.amqp


@pytest.fixture(scope="module")
def proton() -> Any:
    """Import proton, or skip the test."""
    return pytest.importorskip("proton", reason="cross-checked with python-qpid-proton, which is not installed")


texts = st.text(st.characters(codec="utf-8"), max_size=20)
custom_headers = st.dictionaries(
    st.one_of(texts, st.just(RETRY_HEADER)).filter(lambda name: name not in WELL_KNOWN),
    st.one_of(st.binary(max_size=20), texts.map(str.encode), st.binary(min_size=250, max_size=260)),
    max_size=8,
)
field_texts = st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1, max_size=20)
outgoing_messages = st.builds(
    lambda outgoing, known, key: OutgoingMessage(outgoing.body, {**outgoing.headers, **known}, key),
    st.builds(OutgoingMessage, st.binary(max_size=300), custom_headers),
    st.fixed_dictionaries(
        {"content-type": st.just(b"a/b")},
        optional={name: field_texts.map(str.encode) for name in ("message-id", "reply-to", "correlation-id")},
    ),
    st.none() | field_texts,
)
"""Avoids proton's quirks: fields are C strings, empty means absent, and a missing content-type reads as "None" """


@pytest.mark.slow
@settings(database=None, max_examples=sized(fast=10, full=30, long=200))
@given(outgoing_messages)
def test_proton_reads_what_we_write(proton: Any, outgoing: OutgoingMessage) -> None:
    message = proton.Message()
    message.decode(encode(outgoing, durable=False))
    fields = {
        "message-id": message.id,
        "reply-to": message.reply_to,
        "correlation-id": message.correlation_id,
        "content-type": message.content_type,
    }
    assert {name: value.encode() for name, value in fields.items() if value is not None} == {
        name: value for name, value in outgoing.headers.items() if name in WELL_KNOWN
    }
    assert isinstance(message.content_type, proton.symbol)
    assert (message.group_id or None) == outgoing.key
    assert {
        name: value.encode() if isinstance(value, str) else bytes(value)
        for name, value in (message.properties or {}).items()
    } == {name: value for name, value in outgoing.headers.items() if name not in WELL_KNOWN}
    assert (bytes(message.body), message.inferred, message.durable) == (outgoing.body, True, False)


def typed(proton: Any) -> dict[str, tuple[Any, Any, bytes | None]]:
    """Return, for each AMQP type, the value given to proton, the decoded value and the header."""
    identity = UUID(int=5)
    return {
        "null": (None, None, None),
        "yes": (True, True, b"true"),
        "no": (False, False, b"false"),
        "ubyte": (proton.ubyte(200), 200, b"200"),
        "ushort": (proton.ushort(60000), 60000, b"60000"),
        "uint": (proton.uint(4000000000), 4000000000, b"4000000000"),
        "ulong": (proton.ulong(1 << 63), 1 << 63, b"9223372036854775808"),
        "byte": (proton.byte(-5), -5, b"-5"),
        "short": (proton.short(-500), -500, b"-500"),
        "int": (proton.int32(-70000), -70000, b"-70000"),
        "long": (-(1 << 40), -(1 << 40), b"-1099511627776"),
        "float": (proton.float32(1.5), 1.5, b"1.5"),
        "double": (-2.25, -2.25, b"-2.25"),
        "char": (proton.char("é"), "é", "é".encode()),
        "timestamp": (proton.timestamp(1700000000000), Timestamp(1700000000000), b"1700000000000"),
        "uuid": (identity, identity, str(identity).encode()),
        "binary": (b"\x00\xff", b"\x00\xff", b"\x00\xff"),
        "string": ("é", "é", "é".encode()),
        "symbol": (proton.symbol("s"), Symbol("s"), b"s"),
    }


def test_we_read_what_proton_writes(proton: Any) -> None:
    cases = typed(proton)
    message = proton.Message(
        body=b"\x00" * 300,
        inferred=True,
        durable=True,
        priority=7,
        ttl=1.5,
        delivery_count=3,
        id=proton.ulong(7),
        user_id=b"them",
        correlation_id=UUID(int=6),
        reply_to="back",
        content_type="a/b",
        group_id="lane",
        group_sequence=2,
        creation_time=dt.datetime(2026, 1, 1, tzinfo=dt.UTC).timestamp(),
        properties={name: given for name, (given, _, _) in cases.items()},
        annotations={"x-a": 1},
        instructions={"x-d": 2},
    )
    sections = split(bytes(message.encode()))
    assert (sections.delivery_count, sections.durable, sections.priority, sections.ttl) == (3, True, 7, 1500)
    assert sections.application_properties == {name: value for name, (_, value, _) in cases.items()}
    assert sections.headers == {
        **{name: header for name, (_, _, header) in cases.items() if header is not None},
        "message-id": b"7",
        "correlation-id": str(UUID(int=6)).encode(),
        "reply-to": b"back",
        "content-type": b"a/b",
        "partition-key": b"lane",
    }
    assert (sections.body, sections.key, sections.properties.group_sequence) == (b"\x00" * 300, "lane", 2)
    assert sections.properties.creation_time == Timestamp(1767225600000)


def test_proton_reads_our_copy(proton: Any) -> None:
    """The copy has the original's types and the new retry count, but no user-id."""
    message = proton.Message(
        body="text",
        delivery_count=3,
        id=UUID(int=6),
        user_id=b"them",
        subject="s",
        properties={"n": proton.ubyte(3), RETRY_HEADER: 1},
        annotations={"x-a": proton.ulong(1)},
        instructions={"x-d": 2},
    )
    raw = with_annotation(copy(bytes(message.encode()), retry_header=RETRY_HEADER, attempt=5), "x-when", Timestamp(9))
    copied = proton.Message()
    copied.decode(raw)
    assert (copied.id, bytes(copied.user_id), copied.subject, copied.body) == (UUID(int=6), b"", "s", "text")
    assert copied.properties == {"n": proton.ubyte(3), RETRY_HEADER: "5"}
    assert type(copied.properties["n"]) is proton.ubyte
    assert copied.annotations == {"x-a": proton.ulong(1), "x-when": proton.timestamp(9)}
    assert (copied.instructions or None, copied.delivery_count) == (None, 0)
    assert split(raw).delivery_count is None


def test_proton_keeps_the_last_data_section_and_we_keep_all(proton: Any) -> None:
    raw = b"\x00\x53\x75\xa0\x01a\x00\x53\x75\xa0\x01b"
    message = proton.Message()
    message.decode(raw)
    assert (bytes(message.body), split(raw).body, copy(raw)) == (b"b", b"ab", raw)


def test_absent_and_empty_headers_are_distinguished_unlike_in_proton(proton: Any) -> None:
    data = b"\x00\x53\x75\xa0\x01a"
    found: list[tuple[int, int | None]] = []
    for raw in (data, b"\x00\x53\x70\x45" + data):
        message = proton.Message()
        message.decode(raw)
        found.append((message.delivery_count, split(raw).delivery_count))
    assert found == [(0, None), (0, 0)]


def test_garbage_that_proton_accepts_is_undecodable(proton: Any) -> None:
    message = proton.Message()
    message.decode(b"\xff\x00garbage")
    assert message.body is None
    with pytest.raises(Undecodable):
        split(b"\xff\x00garbage")


def test_decoded_values_are_bytes_that_outlive_the_message(proton: Any) -> None:
    """Proton returns binary values as views of memory that its message owns."""
    message = proton.Message(body=b"AAAA", inferred=True, id=b"BBBB", properties={"b": b"CCCC"})
    assert isinstance(split(bytes(message.encode())).body, bytes)
    sections = split(bytes(message.encode()))
    held = sections.body, sections.headers["message-id"], sections.headers["b"]
    message.clear()
    del message, sections
    assert held == (b"AAAA", b"BBBB", b"CCCC")
    assert {type(value) for value in held} == {bytes}
