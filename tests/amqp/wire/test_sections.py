"""Decoding message sections from byte literals that follow the AMQP 1.0 specification."""

from decimal import Decimal
from uuid import UUID

import pytest

from links.amqp.wire.sections import Properties, Sections, split
from links.amqp.wire.values import Other, Symbol, Timestamp, Undecodable, Value, elements, items
from settlement.attempts import RETRY_HEADER
from tests.faults.schedule import sized

pytestmark = pytest.mark.amqp

DATA = b"\x00\x53\x75\xa0\x02hi"
UUID_BYTES = bytes(range(16))


def section(code: int, value: bytes) -> bytes:
    return b"\x00\x53" + bytes((code,)) + value


def amqp_list(*values: bytes) -> bytes:
    payload = b"".join(values)
    return bytes((0xC0, len(payload) + 1, len(values))) + payload


def amqp_map(*pairs: tuple[bytes, bytes]) -> bytes:
    payload = b"".join(key + value for key, value in pairs)
    return b"\xd1" + (len(payload) + 4).to_bytes(4) + (2 * len(pairs)).to_bytes(4) + payload


def text(value: bytes) -> bytes:
    return b"\xa1" + bytes((len(value),)) + value


def with_property(value: bytes) -> Sections:
    return split(section(0x74, amqp_map((text(b"it"), value))) + DATA)


def with_id(value: bytes) -> Sections:
    return split(section(0x73, amqp_list(value)) + DATA)


# --- counting


def test_delivery_count_is_none_without_a_header_section() -> None:
    assert split(DATA).delivery_count is None


@pytest.mark.parametrize(
    "header",
    [
        b"\x45",
        b"\xc0\x01\x00",
        b"\xd0\x00\x00\x00\x04\x00\x00\x00\x00",
        b"\x40",
        amqp_list(b"\x41"),
        amqp_list(b"\x42", b"\x50\x04", b"\x40", b"\x41", b"\x40"),
        amqp_list(b"\x42", b"\x50\x04", b"\x40", b"\x41", b"\x43"),
    ],
)
def test_absent_or_null_delivery_count_field_is_zero(header: bytes) -> None:
    sections = split(section(0x70, header) + DATA)
    assert (sections.delivery_count, sections.body) == (0, b"hi")


@pytest.mark.parametrize("code", [b"\x53\x70", b"\x80" + bytes(7) + b"\x70", b"\xa3\x10amqp:header:list"])
@pytest.mark.parametrize(("count", "number"), [(b"\x52\x03", 3), (b"\x70\x00\x01\x00\x00", 65536)])
def test_header_section_is_recognized_by_every_descriptor_encoding(code: bytes, count: bytes, number: int) -> None:
    raw = b"\x00" + code + amqp_list(b"\x41", b"\x50\x07", b"\x70\x00\x00\x03\xe8", b"\x42", count) + DATA
    sections = split(raw)
    assert (sections.delivery_count, sections.durable, sections.priority, sections.ttl) == (number, True, 7, 1000)


def test_header_fields_have_defaults_without_a_header_section() -> None:
    sections = split(DATA)
    assert (sections.durable, sections.priority, sections.ttl) == (False, None, None)


def test_mistyped_header_fields_are_ignored() -> None:
    """Settlement does not depend on these fields, so they must not make the message undecodable."""
    sections = split(section(0x70, amqp_list(text(b"yes"), b"\x41", text(b"soon"))) + DATA)
    assert (sections.durable, sections.priority, sections.ttl) == (False, None, None)


@pytest.mark.parametrize("count", [b"\xa1\x013", b"\x41", b"\x54\xff", b"\x82" + bytes(8)])
def test_invalid_delivery_count_is_undecodable(count: bytes) -> None:
    with pytest.raises(Undecodable, match="delivery-count must be a non-negative integer"):
        split(section(0x70, amqp_list(b"\x42", b"\x40", b"\x40", b"\x41", count)) + DATA)


@pytest.mark.parametrize(
    ("value", "count"),
    [(text(b"2"), 2), (b"\x55\x02", 2), (b"\xa0\x012", 2), (text(b"two"), 0), (b"\x40", 0), (b"\x54\xff", 0)],
)
def test_the_retry_count_is_read_from_the_application_property(value: bytes, count: int) -> None:
    """Any type that reads as a non-negative decimal integer is accepted. Other values count as absent."""
    raw = section(0x74, amqp_map((text(b"a"), text(b"9")), (text(RETRY_HEADER.encode()), value))) + DATA
    assert split(raw).copies(RETRY_HEADER) == count


def test_missing_retry_count_is_zero() -> None:
    assert [split(DATA).copies(RETRY_HEADER), with_property(text(b"3")).copies(RETRY_HEADER)] == [0, 0]


# --- bodies


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", b""),
        (section(0x75, b"\xa0\x00"), b""),
        (section(0x75, b"\xb0\x00\x00\x00\x02hi"), b"hi"),
        (b"\x00\xa3\x10amqp:data:binary\xa0\x02hi", b"hi"),
        (DATA + section(0x75, b"\xb0\x00\x00\x00\x01 ") + section(0x75, b"\xa0\x05there"), b"hi there"),
        (section(0x77, b"\xa0\x02\x00\xff"), b"\x00\xff"),
        (section(0x77, b"\xb0\x00\x00\x00\x02hi"), b"hi"),
        (section(0x77, text("é".encode())), "é".encode()),
        (section(0x77, b"\xb1\x00\x00\x00\x02hi"), b"hi"),
        (section(0x77, b"\x40"), b""),
        (DATA + section(0x78, b"\xc1\x01\x00"), b"hi"),
    ],
)
def test_supported_body_is_read_as_bytes(body: bytes, expected: bytes) -> None:
    """Data sections are concatenated. An amqp-value may be binary, string or null. A missing body is empty."""
    assert split(section(0x73, b"\x45") + body).body == expected


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (section(0x76, amqp_list(text(b"a"))), "amqp-sequence"),
        (section(0x76, b"\x45") * 2, "amqp-sequence"),
        (section(0x77, b"\x54\x05"), "amqp-value of type int"),
        (section(0x77, b"\xc1\x01\x00"), "amqp-value of type map"),
        (section(0x77, b"\x00\x53\x01\xa0\x01x"), "amqp-value of type described value"),
        (section(0x77, b"\xa3\x02hi"), "amqp-value of type symbol"),
        (section(0x75, text(b"hi")), "a binary, not a value of type string"),
        (DATA + section(0x75, b"\x40"), "a binary, not a value of type null"),
    ],
)
def test_unsupported_body_is_undecodable_but_headers_are_readable(body: bytes, error: str) -> None:
    sections = split(section(0x73, amqp_list(text(b"m-1"))) + body)
    assert sections.headers == {"message-id": b"m-1"}
    with pytest.raises(Undecodable, match=error):
        _ = sections.body


# --- headers


@pytest.mark.parametrize(
    ("value", "typed", "header"),
    [
        (b"\x41", True, b"true"),
        (b"\x42", False, b"false"),
        (b"\x56\x01", True, b"true"),
        (b"\x56\x00", False, b"false"),
        (b"\x50\xff", 255, b"255"),
        (b"\x60\x01\x00", 256, b"256"),
        (b"\x43", 0, b"0"),
        (b"\x52\x07", 7, b"7"),
        (b"\x70\xff\xff\xff\xff", 4294967295, b"4294967295"),
        (b"\x44", 0, b"0"),
        (b"\x53\x07", 7, b"7"),
        (b"\x80" + b"\xff" * 8, 18446744073709551615, b"18446744073709551615"),
        (b"\x51\xff", -1, b"-1"),
        (b"\x61\xff\xfe", -2, b"-2"),
        (b"\x54\xfd", -3, b"-3"),
        (b"\x71\x80\x00\x00\x00", -2147483648, b"-2147483648"),
        (b"\x55\xfc", -4, b"-4"),
        (b"\x81" + b"\x80" + bytes(7), -9223372036854775808, b"-9223372036854775808"),
        (b"\x72\x3f\xc0\x00\x00", 1.5, b"1.5"),
        (b"\x82\xbf\xf8" + bytes(6), -1.5, b"-1.5"),
        (b"\x83\x00\x00\x01\x8b\xcf\xe5\x68\x00", Timestamp(1700000000000), b"1700000000000"),
        (b"\x98" + UUID_BYTES, UUID(bytes=UUID_BYTES), b"00010203-0405-0607-0809-0a0b0c0d0e0f"),
        (b"\x73\x00\x01\xf4\x07", "\U0001f407", "\U0001f407".encode()),
        (b"\x73\x00\x00\xd8\x00", "\ufffd", "\ufffd".encode()),
        (b"\xa0\x02\x00\xff", b"\x00\xff", b"\x00\xff"),
        (b"\xb0\x00\x00\x00\x01\xff", b"\xff", b"\xff"),
        (text("ü".encode()), "ü", "ü".encode()),
        (b"\xb1\x00\x00\x00\x02hi", "hi", b"hi"),
        (b"\xa3\x02ok", Symbol("ok"), b"ok"),
        (b"\xb3\x00\x00\x00\x02ok", Symbol("ok"), b"ok"),
        (text(b"\xff"), "\\xff", b"\xff"),
        (b"\x74\x32\x00\x00\x0f", Decimal("1.5"), b"1.5"),
        (b"\x74\xb2\x00\x00\x0f", Decimal("-1.5"), b"-1.5"),
        (b"\x74\x6c\xb8\x96\x7f", Decimal(9999999), b"9999999"),
        (b"\x74\x77\xff\xff\xff", Decimal("0E90"), b"0E+90"),
        (b"\x74\x78\x00\x00\x00", Decimal("Infinity"), b"Infinity"),
        (b"\x74\xf8\x00\x00\x00", Decimal("-Infinity"), b"-Infinity"),
        (b"\x84\x31\xa0" + bytes(5) + b"\x0f", Decimal("1.5"), b"1.5"),
        (b"\x94\x30\x3e" + bytes(13) + b"\x0f", Decimal("1.5"), b"1.5"),
    ],
)
def test_application_property_is_read_as_a_typed_value_and_as_a_header(
    value: bytes, typed: Value, header: bytes
) -> None:
    sections = with_property(value)
    read = sections.application_properties["it"]
    assert (read, type(read)) == (typed, type(typed))
    assert sections.headers == {"it": header}


@pytest.mark.parametrize("value", [b"\x74\x7c\x00\x00\x00", b"\x72\x7f\xc0\x00\x00"])
def test_nan_is_converted_to_a_header(value: bytes) -> None:
    assert with_property(value).headers["it"].lower() == b"nan"


@pytest.mark.parametrize(
    ("value", "typed"),
    [
        (b"\x40", None),
        (amqp_list(b"\x41"), Other("list", amqp_list(b"\x41"))),
        (b"\x45", Other("list", b"\x45")),
        (amqp_map((text(b"a"), b"\x41")), Other("map", amqp_map((text(b"a"), b"\x41")))),
        (b"\xe0\x04\x02\x50\x01\x02", Other("array", b"\xe0\x04\x02\x50\x01\x02")),
        (b"\x00\x53\x01\x00\x53\x02\x41", Other("described value", b"\x00\x53\x01\x00\x53\x02\x41")),
    ],
)
def test_null_compound_and_described_values_produce_no_header(value: bytes, typed: Value) -> None:
    sections = with_property(value)
    assert (sections.application_properties, dict(sections.headers)) == ({"it": typed}, {})


@pytest.mark.parametrize(
    ("value", "header"),
    [
        (b"\x44", b"0"),
        (b"\x53\x07", b"7"),
        (b"\x80" + b"\xff" * 8, b"18446744073709551615"),
        (b"\x98" + UUID_BYTES, b"00010203-0405-0607-0809-0a0b0c0d0e0f"),
        (b"\xa0\x02\x00\xff", b"\x00\xff"),
        (text(b"m-1"), b"m-1"),
        (b"\xb1\x00\x00\x00\x03m-1", b"m-1"),
    ],
)
def test_message_id_of_every_type_becomes_a_header(value: bytes, header: bytes) -> None:
    assert with_id(value).headers == {"message-id": header}


def test_the_well_known_properties_are_headers() -> None:
    none = b"\x40"
    raw = section(
        0x73,
        amqp_list(
            text(b"m"),
            b"\xa0\x01u",
            text(b"to"),
            none,
            text(b"back"),
            b"\x53\x05",
            b"\xa3\x0atext/plain",
            none,
            b"\x83" + bytes(8),
            b"\x83" + bytes(7) + b"\x09",
            text(b"lane"),
            b"\x52\x03",
            text(b"answers"),
        ),
    )
    sections = split(raw + DATA)
    assert sections.key == "lane"
    assert sections.headers == {
        "message-id": b"m",
        "reply-to": b"back",
        "correlation-id": b"5",
        "content-type": b"text/plain",
        "partition-key": b"lane",
    }
    assert sections.properties == Properties(
        message_id="m",
        user_id=b"u",
        to="to",
        reply_to="back",
        correlation_id=5,
        content_type=Symbol("text/plain"),
        absolute_expiry_time=Timestamp(0),
        creation_time=Timestamp(9),
        group_id="lane",
        group_sequence=3,
        reply_to_group_id="answers",
    )


def test_extra_property_fields_are_ignored() -> None:
    """AMQP 1.0 defines thirteen properties."""
    sections = split(section(0x73, amqp_list(text(b"m"), *[b"\x40"] * 12, text(b"new"))) + DATA)
    assert sections.properties == Properties(message_id="m")


def test_missing_sections_give_empty_properties() -> None:
    sections = split(DATA)
    assert (sections.properties, sections.application_properties, sections.key) == (Properties(), {}, None)
    assert dict(sections.headers) == {}


def test_a_well_known_header_hides_an_application_property_of_its_name() -> None:
    named = section(0x74, amqp_map((text(b"message-id"), text(b"theirs")), (text(b"reply-to"), text(b"there"))))
    headers = split(section(0x73, amqp_list(text(b"ours"))) + named + DATA).headers
    assert headers == {"message-id": b"ours", "reply-to": b"there"}


def test_string_and_symbol_keys_are_read_and_other_keys_are_skipped() -> None:
    pairs = (
        (b"\xa3\x01s", b"\x41"),
        (b"\xb1\x00\x00\x00\x01l", b"\x42"),
        (b"\x54\x05", b"\x41"),
        (text(b"\xff"), b"\x43"),
    )
    assert split(section(0x74, amqp_map(*pairs)) + DATA).headers == {"s": b"true", "l": b"false", "\\xff": b"0"}


def test_headers_are_decoded_lazily_and_cached() -> None:
    headers = with_property(text(b"1")).headers
    assert headers._read is None
    assert ("it" in headers, "other" in headers, len(headers), headers.get("other"), repr(headers)) == (
        True,
        False,
        1,
        None,
        "{'it': b'1'}",
    )
    assert headers["it"] is headers["it"]
    with pytest.raises(KeyError):
        headers["other"]


# --- malformed messages


@pytest.mark.parametrize(
    ("raw", "error"),
    [
        (b"\xff\x00garbage", "expected a section at byte 0, not a value of type 0xff"),
        (DATA + b"\x41", "expected a section at byte 7, not a value of type boolean"),
        (b"\x00", "truncated data"),
        (b"\x00\x53", "truncated data"),
        (b"\x00\x53\x75", "truncated data"),
        (b"\x00\x53\x75\xa0\x03hi", "truncated data"),
        (b"\x00\x53\x75\xb0\xff\xff\xff\xffhi", "truncated data"),
        (b"\x00\x53\x75\xb0\x00", "truncated data"),
        (b"\x00\x53\x75\x3f", "unknown AMQP type 0x3f"),
        (b"\x00\x53\x75\x47", "unknown AMQP type 0x47"),
        (b"\x00\x53\x10" + b"\x45", "not an AMQP 1.0 message"),
        (b"\x00\x53\x79" + b"\x45", "not an AMQP 1.0 message"),
        (b"\x00\xa3\x05other\x45", "not an AMQP 1.0 message"),
        (b"\x00\x98" + UUID_BYTES + b"\x45", "not an AMQP 1.0 message"),
        (DATA + section(0x73, b"\x45"), "the section properties at byte 7 must not come after data"),
        (section(0x70, b"\x45") * 2, "the section header at byte 4 must not come after header"),
        (DATA + section(0x77, b"\x40"), "the section amqp-value at byte 7 must not come after data"),
        (section(0x77, b"\x40") * 2, "the section amqp-value at byte 4 must not come after amqp-value"),
        (section(0x70, b"\xc1\x01\x00"), "expected a list at byte 3, not a value of type map"),
        (section(0x74, b"\x45"), "expected a map at byte 3, not a value of type list"),
        (section(0x73, b"\xc0\x00"), "too short to contain its count"),
        (section(0x73, b"\xd0\x00\x00\x00\x03\x00\x00\x00"), "too short to contain its count"),
        (section(0x73, b"\xc0\x02\x02\x40") + DATA, "a value is missing at byte 7"),
        (section(0x73, b"\xc0\x03\x01\x40\x40"), "declared number of values"),
        (section(0x73, b"\xd0\x00\x00\x00\x05\xff\xff\xff\xff\x40"), "declared number of values"),
        (section(0x73, b"\xc0\x02\x01\x00") + DATA, "truncated data"),
        (section(0x74, b"\xc1\x04\x01\xa1\x01a"), "declared number of keys and values"),
        (section(0x74, b"\xc1\x04\x02\xa1\x01a"), "declared number of keys and values"),
        (section(0x74, b"\xc1\x09\x03\xa1\x01a\x40\xa1\x01b\x40"), "declared number of keys and values"),
        (section(0x74, b"\xc1\x02\x02\xa1"), "declared number of keys and values"),
        (section(0x74, b"\xd1\x00\x00\x00\x06\xff\xff\xff\xff\x40\x40"), "declared number of keys and values"),
    ],
)
def test_malformed_message_is_undecodable_with_a_specific_error(raw: bytes, error: str) -> None:
    with pytest.raises(Undecodable, match=error):
        split(raw)


@pytest.mark.slow
def test_deep_nesting_and_many_sections_are_handled_without_recursion() -> None:
    size = sized(fast=20_000, full=100_000, long=1_000_000)
    deep = b"\x00" * size
    for raw in (deep, deep + b"\x53\x75" * size, section(0x77, deep), section(0x73, amqp_list(b"\x00")) + deep):
        with pytest.raises(Undecodable):
            split(raw)
    nested = b"\x45"
    for _ in range(10_000):
        nested = b"\xd0" + (len(nested) + 4).to_bytes(4) + b"\x00\x00\x00\x01" + nested
    assert isinstance(with_property(nested).application_properties["it"], Other)
    assert split(section(0x75, b"\xa0\x01x") * (size // 10)).body == b"x" * (size // 10)


def test_a_list_or_map_with_fewer_values_than_its_count_is_undecodable() -> None:
    with pytest.raises(Undecodable, match="declared number of values"):
        elements(b"\xc0\x03\x02\x50\x01", 0)
    with pytest.raises(Undecodable, match="declared number of keys and values"):
        items(b"\xc1\x04\x02\xa1\x01k", 0)
