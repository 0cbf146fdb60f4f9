"""Encoding outgoing messages, and the parts of a message that a copy preserves byte for byte."""

import pytest

from links.amqp.wire.messages import copy, encode, with_annotation
from links.amqp.wire.sections import split
from links.amqp.wire.values import Timestamp
from settlement.attempts import RETRY_HEADER
from settlement.delivery import OutgoingMessage

pytestmark = pytest.mark.amqp

NAME = RETRY_HEADER.encode()
RETRY = b"\xa1\x18" + NAME
DATA = b"\x00\x53\x75\xa0\x02hi"
FOOTER = b"\x00\x53\x78\xc1\x05\x02\xa3\x01f\x41"
ANNOTATIONS = b"\x00\x53\x72\xc1\x06\x02\xa3\x01a\x52\x01"
PROPERTIES = b"\x00\x53\x73\xc0\x06\x01\xa1\x03m-1"
APP_PROPERTIES = b"\x00\x53\x74\xc1\x06\x02\xa1\x01n\x55\x07"
"""Application properties with `n` set to the long 7."""


def retry_section(*, count: int) -> bytes:
    """Return an application-properties section that contains only the retry count."""
    return b"\x00\x53\x74\xc1\x1e\x02" + RETRY + b"\xa1\x01%d" % count


# --- outgoing messages


def test_message_without_headers_is_one_data_section() -> None:
    assert encode(OutgoingMessage(b"hi"), durable=False) == DATA
    assert encode(OutgoingMessage(b""), durable=False) == b"\x00\x53\x75\xa0\x00"


def test_durable_message_has_a_header_section_with_only_that_flag() -> None:
    assert encode(OutgoingMessage(b"hi"), durable=True) == b"\x00\x53\x70\xc0\x02\x01\x41" + DATA


def test_headers_and_key_use_the_standard_encoding() -> None:
    """Ids and reply-to are strings, content-type is a symbol, and other headers are application properties."""
    headers = {
        "message-id": b"m",
        "reply-to": b"back",
        "correlation-id": b"c",
        "content-type": b"a/b",
        "é": "ü".encode(),
        "raw": b"\xff",
        "none": b"",
    }
    properties = b"\xa1\x01m@@@\xa1\x04back\xa1\x01c\xa3\x03a/b@@@\xa1\x01k"
    named = b"\xa1\x02\xc3\xa9\xa1\x02\xc3\xbc" + b"\xa1\x03raw\xa0\x01\xff" + b"\xa1\x04none\xa1\x00"
    assert encode(OutgoingMessage(b"hi", headers, "k"), durable=False) == (
        b"\x00\x53\x73\xc0\x1b\x0b" + properties + b"\x00\x53\x74\xc1\x19\x06" + named + DATA
    )


def test_sizes_and_counts_over_255_use_four_bytes() -> None:
    long = b"x" * 256
    raw = encode(OutgoingMessage(long, {"reply-to": long, "n": long, "b": b"\xff" * 256}), durable=False)
    assert raw.startswith(b"\x00\x53\x73\xd0\x00\x00\x01\x0d\x00\x00\x00\x05@@@@\xb1\x00\x00\x01\x00xx")
    assert b"\x00\x53\x74\xd1\x00\x00\x02\x14\x00\x00\x00\x04\xa1\x01n\xb1\x00\x00\x01\x00xx" in raw
    assert b"\xa1\x01b\xb0\x00\x00\x01\x00\xff\xff" in raw
    assert raw.endswith(b"\x00\x53\x75\xb0\x00\x00\x01\x00" + long)
    for size in (248, 249, 250, 251):  # the size of the map is 254 to 257
        edge = {"n": long[:size]}
        assert split(encode(OutgoingMessage(b"", edge), durable=False)).headers == edge
    many = {f"{number}": b"" for number in range(128)}
    assert split(encode(OutgoingMessage(b"", many), durable=False)).headers == many


@pytest.mark.parametrize(
    ("key", "headers", "group"),
    [("k", {}, b"k"), (None, {"partition-key": b"p"}, b"p"), ("k", {"partition-key": b"p"}, b"k"), ("", {}, b"")],
)
def test_the_key_is_the_group_id(key: str | None, headers: dict[str, bytes], group: bytes) -> None:
    """The message's key takes precedence over a partition-key header."""
    sections = split(encode(OutgoingMessage(b"", headers, key), durable=False))
    assert (sections.key, dict(sections.headers)) == (group.decode(), {"partition-key": group})


@pytest.mark.parametrize("name", ["message-id", "reply-to", "correlation-id", "content-type", "partition-key"])
def test_a_well_known_header_that_is_not_utf8_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match=f"'{name}'"):
        encode(OutgoingMessage(b"", {name: b"\xff"}), durable=False)


def test_a_content_type_beyond_ascii_is_refused() -> None:
    """The content type is an AMQP symbol, which must be ASCII."""
    with pytest.raises(ValueError, match="'content-type' must be ASCII"):
        encode(OutgoingMessage(b"", {"content-type": "é".encode()}), durable=False)


@pytest.mark.parametrize("message", [OutgoingMessage(b"", {"\ud800": b""}), OutgoingMessage(b"", {}, "\ud800")])
def test_lone_surrogate_in_a_name_or_key_is_refused(message: OutgoingMessage) -> None:
    with pytest.raises(ValueError, match="names and keys must be Unicode text"):
        encode(message, durable=False)


# --- copies


def test_dead_letter_is_identical_to_the_original() -> None:
    raw = ANNOTATIONS + PROPERTIES + APP_PROPERTIES + DATA + DATA + FOOTER
    assert copy(raw) == raw


def test_copy_adds_the_retry_count_and_keeps_every_other_byte() -> None:
    named = b"\x00\x53\x74\xc1\x23\x04\xa1\x01n\x55\x07" + RETRY + b"\xa1\x011"
    raw = ANNOTATIONS + PROPERTIES + APP_PROPERTIES + DATA + DATA + FOOTER
    assert copy(raw, retry_header=RETRY_HEADER, attempt=1) == ANNOTATIONS + PROPERTIES + named + DATA + DATA + FOOTER


@pytest.mark.parametrize("was", [b"\xa1\x0212", b"\xa0\x011", b"\x55\x01", b"\x40", b"\xb1\x00\x00\x00\x011"])
def test_existing_retry_count_of_any_type_is_replaced_in_place(was: bytes) -> None:
    before, after = b"\xa1\x01a\x41", b"\xa1\x01z\x55\x07"
    payload = before + RETRY + was + after
    raw = b"\x00\x53\x74\xd1" + (len(payload) + 4).to_bytes(4) + b"\x00\x00\x00\x06" + payload + DATA
    new = before + RETRY + b"\xa1\x0213" + after
    assert copy(raw, retry_header=RETRY_HEADER, attempt=13) == b"\x00\x53\x74\xc1\x28\x06" + new + DATA


@pytest.mark.parametrize(
    "named", [b"", b"\x00\x53\x74\xc1\x01\x00", b"\x00\x53\x74\xd1\x00\x00\x00\x04\x00\x00\x00\x00"]
)
@pytest.mark.parametrize("before", [b"", PROPERTIES, ANNOTATIONS + PROPERTIES])
@pytest.mark.parametrize("suffix", [b"", DATA, FOOTER, b"\x00\x53\x76\x45", b"\x00\x53\x77\x40" + FOOTER])
def test_application_properties_are_inserted_before_the_body_and_footer(
    before: bytes, named: bytes, suffix: bytes
) -> None:
    assert (
        copy(before + named + suffix, retry_header=RETRY_HEADER, attempt=2) == before + retry_section(count=2) + suffix
    )


def test_application_properties_grow_from_map8_to_map32() -> None:
    payload = b"\xa1\x01n\xa1\xe6" + b"x" * 230
    raw = b"\x00\x53\x74\xc1\xec\x02" + payload + DATA
    grown = b"\x00\x53\x74\xd1\x00\x00\x01\x0c\x00\x00\x00\x04" + payload + RETRY + b"\xa1\x011"
    assert copy(raw, retry_header=RETRY_HEADER, attempt=1) == grown + DATA


@pytest.mark.parametrize(
    ("header", "kept"),
    [
        (b"\x45", b""),
        (b"\x40", b""),
        (b"\xc0\x0a\x05\x42\x50\x09\x70\x00\x00\x03\xe8\x41", None),
        (b"\xc0\x07\x05\x42\x50\x09\x40\x42\x43", b"\x00\x53\x70\xc0\x04\x02\x42\x50\x09"),
        (b"\xc0\x07\x05\x40\x50\x09\x40\x42\x43", b"\x00\x53\x70\xc0\x04\x02\x42\x50\x09"),
        (b"\xc0\x02\x01\x41", b"\x00\x53\x70\xc0\x02\x01\x41"),
        (b"\xc0\x03\x02\x56\x01", None),
        (b"\xc0\x03\x01\x56\x01", b"\x00\x53\x70\xc0\x02\x01\x41"),
        (b"\xc0\x03\x02\x41\x40", b"\x00\x53\x70\xc0\x03\x02\x41\x40"),
        (
            b"\xc0\x0c\x05\x41\x50\x09\x70\x00\x00\x03\xe8\x42\x52\x07",
            b"\x00\x53\x70\xc0\x09\x03\x41\x50\x09\x70\x00\x00\x03\xe8",
        ),
    ],
)
def test_a_copy_has_no_header_section_unless_durable_or_prioritized(header: bytes, kept: bytes | None) -> None:
    """The header keeps durable and priority, and the ttl of a durable retry copy, but never the count."""
    raw = b"\x00\x53\x70" + header + PROPERTIES + DATA
    if kept is None:  # the list has the wrong length, and a malformed message is copied unchanged
        assert copy(raw, retry_header=RETRY_HEADER, attempt=1) == raw
        return
    dead = b"\x00\x53\x70\xc0\x04\x02\x41\x50\x09" if b"\x03\xe8" in kept else kept
    assert copy(raw) == dead + PROPERTIES + DATA
    assert copy(raw, retry_header=RETRY_HEADER, attempt=2) == kept + PROPERTIES + retry_section(count=2) + DATA


def test_a_copy_has_no_delivery_annotations() -> None:
    """Delivery annotations apply to a single hop."""
    raw = b"\x00\x53\x70\x45" + b"\x00\x53\x71\xc1\x06\x02\xa3\x01d\x52\x01" + ANNOTATIONS + DATA
    assert copy(raw) == ANNOTATIONS + DATA


@pytest.mark.parametrize(
    ("user", "kept"), [(None, b"\x40"), (b"them", b"\x40"), (b"us", b"\xa0\x02us"), (b"u", b"\x40"), (b"", b"\x40")]
)
@pytest.mark.parametrize("rest", [b"", b"\xa1\x02to", b"\x40\x40\xa1\x04back"])
def test_copy_replaces_another_user_id_with_null(user: bytes | None, kept: bytes, rest: bytes) -> None:
    count = {b"": 2, b"\xa1\x02to": 3}.get(rest, 5)

    def properties(claimed: bytes) -> bytes:
        payload = b"\xa1\x01m" + claimed + rest
        return b"\x00\x53\x73\xc0" + bytes((len(payload) + 1, count)) + payload

    assert copy(properties(b"\xa0\x02us") + DATA, user=user) == properties(kept) + DATA


@pytest.mark.parametrize("claimed", [b"\x45", b"\x00\x53\x01\x40"])
def test_copy_replaces_a_mistyped_user_id_with_null(claimed: bytes) -> None:
    raw = b"\x00\x53\x73\xc0" + bytes((len(claimed) + 2, 2)) + b"\x40" + claimed + DATA
    assert copy(raw) == b"\x00\x53\x73\xc0\x03\x02\x40\x40" + DATA


def test_copy_without_a_user_id_keeps_its_encoding() -> None:
    raw = b"\x00\x80" + bytes(7) + b"\x73\xd0\x00\x00\x00\x06\x00\x00\x00\x02\x40\x40" + DATA
    assert copy(raw, user=b"us") == raw


def test_unsupported_body_is_copied() -> None:
    """An undecodable message can be retried and dead-lettered like any other."""
    body = b"\x00\x53\x76\xc0\x03\x01\x54\x05"
    assert copy(PROPERTIES + body, retry_header=RETRY_HEADER, attempt=1) == PROPERTIES + retry_section(count=1) + body


@pytest.mark.parametrize("garbage", [b"\xff\x00garbage", b"\x00\x53\x73\xc0\x03\x02\x40\x40\x00", DATA + DATA[:5]])
def test_malformed_message_is_copied_unchanged(garbage: bytes) -> None:
    """No retry count can be added to it, but raising an error would block later messages."""
    assert [copy(garbage), copy(garbage, attempt=1), copy(garbage, retry_header=RETRY_HEADER)] == [garbage] * 3
    assert copy(garbage, retry_header=RETRY_HEADER, attempt=1) == garbage


# --- annotations for Scheduled


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (0, b"\x53\x00"),
        (255, b"\x53\xff"),
        (256, b"\x80" + bytes(6) + b"\x01\x00"),
        (Timestamp(1700000000000), b"\x83\x00\x00\x01\x8b\xcf\xe5\x68\x00"),
        (Timestamp(5), b"\x83" + bytes(7) + b"\x05"),
    ],
)
def test_an_annotation_is_a_ulong_or_a_timestamp(value: int, encoded: bytes) -> None:
    """The value is in milliseconds, from now or since the epoch."""
    annotated = b"\x00\x53\x72\xc1" + bytes((9 + len(encoded),)) + b"\x02\xa3\x06x-when" + encoded
    assert with_annotation(DATA, "x-when", value) == annotated + DATA


@pytest.mark.parametrize("before", [b"", b"\x00\x53\x70\x45", b"\x00\x53\x71\xc1\x01\x00"])
@pytest.mark.parametrize("suffix", [b"", PROPERTIES + DATA, APP_PROPERTIES, FOOTER])
def test_message_annotations_follow_the_header_and_delivery_annotations(before: bytes, suffix: bytes) -> None:
    new = b"\x00\x53\x72\xc1\x07\x02\xa3\x02in\x53\x05"
    assert with_annotation(before + suffix, "in", 5) == before + new + suffix


def test_setting_an_annotation_keeps_others_and_replaces_its_old_value() -> None:
    once = b"\x00\x53\x72\xc1\x0c\x04\xa3\x01a\x52\x01\xa3\x02in\x53\x05" + DATA
    assert with_annotation(ANNOTATIONS + DATA, "in", 5) == once
    assert with_annotation(once, "in", 6) == once.replace(b"\x53\x05", b"\x53\x06")


@pytest.mark.parametrize(("name", "value"), [("é", 1), ("a", -1), ("a", 1 << 64), ("a", Timestamp(1 << 63))])
def test_unencodable_annotation_is_refused(name: str, value: int) -> None:
    """A symbol must be ASCII, and a ulong or timestamp must fit in 64 bits."""
    with pytest.raises(ValueError, match=f"cannot set message annotation {name!r} to {value}"):
        with_annotation(DATA, name, value)
