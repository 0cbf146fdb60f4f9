"""Property-based tests of AMQP message encoding, decoding and copying."""

from contextlib import suppress
from functools import partial

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from links.amqp.wire.messages import copy, encode, with_annotation
from links.amqp.wire.sections import split, walk
from links.amqp.wire.values import Timestamp, Undecodable, items, skip
from settlement.attempts import RETRY_HEADER
from settlement.delivery import OutgoingMessage
from tests.faults import schedule
from tests.support.amqp_strategies import ascii_text, messages, outgoing_messages, sized

pytestmark = [pytest.mark.amqp, pytest.mark.slow]

fuzz_settings = settings(database=None, max_examples=schedule.sized(fast=10, full=30, long=300))


def read_all(raw: bytes) -> None:
    """Read every field of a message."""
    sections = split(raw)
    assert sections.delivery_count is None or sections.delivery_count >= 0
    assert isinstance(sections.copies(RETRY_HEADER), int)
    assert isinstance(sections.durable, bool)
    assert all(isinstance(value, bytes) for value in sections.headers.values())
    read = sections.key, sections.priority, sections.ttl, sections.properties, sections.application_properties
    assert len(read) == 5
    with suppress(Undecodable):
        assert isinstance(sections.body, bytes)


def sections_except(raw: bytes, *codes: int) -> list[tuple[int, bytes]]:
    """Return the code and bytes of each section that is not in `codes`."""
    return [(code, raw[start:end]) for code, start, _, end in walk(raw) if code not in codes]


def entries(raw: bytes, section: int) -> dict[str, bytes]:
    """Return the raw values of a map section, by name."""
    return {
        name: raw[at : skip(raw, at, end)]
        for code, _, start, end in walk(raw)
        if code == section
        for name, at in items(raw, start).items()
    }


@fuzz_settings
@given(outgoing_messages)
def test_outgoing_message_round_trips(message: OutgoingMessage) -> None:
    sections = split(encode(message, durable=False))
    key = {} if message.key is None else {"partition-key": message.key.encode()}
    assert sections.headers == {**message.headers, **key}
    assert (sections.body, sections.key, sections.delivery_count) == (message.body, message.key, None)
    durable = split(encode(message, durable=True))
    assert (durable.durable, durable.delivery_count, durable.headers) == (True, 0, sections.headers)


@fuzz_settings
@given(messages)
def test_every_well_formed_message_can_be_read(raw: bytes) -> None:
    read_all(raw)


@fuzz_settings
@given(messages, st.integers(1, 10**18 - 1))
def test_copy_changes_only_the_required_fields(raw: bytes, attempt: int) -> None:
    """A copy has a retry count, no expiry time and no null annotations, and keeps the rest of the original."""
    before = split(raw)
    new = copy(raw, retry_header=RETRY_HEADER, attempt=attempt)
    after = split(new)
    assert after.copies(RETRY_HEADER) == attempt
    assert after.delivery_count == (0 if before.durable or before.priority is not None else None)
    assert after.priority == before.priority
    assert (after.durable, after.properties.user_id) == (before.durable, None)
    if before.durable:
        assert (after.priority, after.ttl) == (before.priority, before.ttl)
    assert sections_except(new, 0x70, 0x72, 0x73, 0x74) == sections_except(raw, 0x70, 0x71, 0x72, 0x73, 0x74)
    annotations = entries(new, 0x72)
    expiry = annotations.pop("x-original-absolute-expiry-time", None)
    assert (expiry is None, after.properties.absolute_expiry_time) == (
        before.properties.absolute_expiry_time is None,
        None,
    )
    original = entries(raw, 0x72)  # if a name is repeated, a null can hide an earlier value
    assert {pair for pair in original.items() if pair[1] != b"\x40"} <= annotations.items()
    assert annotations.keys() <= original.keys()
    assert b"\x40" not in annotations.values()
    others = {name: raw for name, raw in entries(raw, 0x74).items() if name != RETRY_HEADER}
    assert entries(new, 0x74) == {**others, RETRY_HEADER: sized(0xA1, b"%d" % attempt)}
    assert dict(after.headers) == {**before.headers, RETRY_HEADER: b"%d" % attempt}
    assert copy(new, retry_header=RETRY_HEADER, attempt=attempt) == new


@fuzz_settings
@given(messages, ascii_text.map(bytes.decode), st.integers(0, (1 << 63) - 1), st.booleans())
def test_an_annotation_changes_one_section(raw: bytes, name: str, number: int, stamp: bool) -> None:
    annotated = with_annotation(raw, name, Timestamp(number) if stamp else number)
    assert sections_except(annotated, 0x72) == sections_except(raw, 0x72)
    after = entries(annotated, 0x72)
    value = after.pop(name)
    assert (value[0] == 0x83) is stamp
    assert int.from_bytes(value[1:]) == number
    assert after == {other: raw for other, raw in entries(raw, 0x72).items() if other != name}


def check_only_undecodable(raw: bytes) -> None:
    """Check that reading, copying and annotating `raw` raise nothing but `Undecodable`."""
    for call in (
        partial(read_all, raw),
        partial(copy, raw, retry_header=RETRY_HEADER, attempt=1),
        partial(with_annotation, raw, "a", 1),
    ):
        with suppress(Undecodable):
            call()
    assert isinstance(copy(raw), bytes)


@fuzz_settings
@given(st.binary(max_size=60) | st.binary(max_size=60).map(lambda noise: b"\x00\x53\x73\xc0" + noise))
@example(b"\x00\x53\x73\xc0\x02\x01\x00\x00\x53\x75\xa0\x00")
def test_random_bytes_raise_only_undecodable(raw: bytes) -> None:
    check_only_undecodable(raw)


@fuzz_settings
@given(messages, st.integers(0, 1000), st.lists(st.tuples(st.integers(0, 1000), st.integers(0, 255)), max_size=3))
def test_truncated_or_corrupted_message_raises_only_undecodable(
    raw: bytes, cut: int, wrong: list[tuple[int, int]]
) -> None:
    check_only_undecodable(raw[: cut % (len(raw) + 1)])
    corrupted = bytearray(raw or b"\0")
    for at, byte in wrong:
        corrupted[at % len(corrupted)] = byte
    check_only_undecodable(bytes(corrupted))
