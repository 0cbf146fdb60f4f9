"""The message layer of links.amqp, tried at random."""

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
from tests.support.amqp_strategies import ascii_text, letters, messages, sized

pytestmark = [pytest.mark.amqp, pytest.mark.slow]

many = settings(database=None, max_examples=schedule.sized(fast=10, full=30, long=300))


def look(raw: bytes) -> None:
    """Read everything there is."""
    sections = split(raw)
    assert sections.delivery_count is None or sections.delivery_count >= 0
    assert isinstance(sections.copies(RETRY_HEADER), int)
    assert isinstance(sections.durable, bool)
    assert all(isinstance(value, bytes) for value in sections.headers.values())
    read = sections.key, sections.priority, sections.ttl, sections.properties, sections.application_properties
    assert len(read) == 5
    with suppress(Undecodable):
        assert isinstance(sections.body, bytes)


def outside(raw: bytes, *codes: int) -> list[tuple[int, bytes]]:
    """The sections of a message but those of `codes`, each with its bytes."""
    return [(code, raw[start:end]) for code, start, _, end in walk(raw) if code not in codes]


def entries(raw: bytes, section: int) -> dict[str, bytes]:
    """The raw values of a section that is a map, by name."""
    return {
        name: raw[at : skip(raw, at, end)]
        for code, _, start, end in walk(raw)
        if code == section
        for name, at in items(raw, start).items()
    }


@many
@given(letters)
def test_a_letter_comes_back(letter: OutgoingMessage) -> None:
    """A-4.11, C-10.1: body, headers and key of what we publish are what we receive."""
    sections = split(encode(letter, durable=False))
    key = {} if letter.key is None else {"partition-key": letter.key.encode()}
    assert sections.headers == {**letter.headers, **key}
    assert (sections.body, sections.key, sections.delivery_count) == (letter.body, letter.key, None)
    durable = split(encode(letter, durable=True))
    assert (durable.durable, durable.delivery_count, durable.headers) == (True, 0, sections.headers)


@many
@given(messages)
def test_every_message_can_be_read(raw: bytes) -> None:
    """A-7.2: whatever types its sender used, a well-formed message is read to the end."""
    look(raw)


@many
@given(messages, st.integers(1, 10**18 - 1))
def test_a_copy_changes_what_it_must(raw: bytes, attempt: int) -> None:
    """A copy has a retry count, no expiry time and no null annotations, and keeps the rest of the original."""
    was = split(raw)
    new = copy(raw, retry_header=RETRY_HEADER, attempt=attempt)
    now = split(new)
    assert now.copies(RETRY_HEADER) == attempt
    assert now.delivery_count == (0 if was.durable or was.priority is not None else None)
    assert now.priority == was.priority
    assert (now.durable, now.properties.user_id) == (was.durable, None)
    if was.durable:
        assert (now.priority, now.ttl) == (was.priority, was.ttl)
    assert outside(new, 0x70, 0x72, 0x73, 0x74) == outside(raw, 0x70, 0x71, 0x72, 0x73, 0x74)
    annotations = entries(new, 0x72)
    expiry = annotations.pop("x-original-absolute-expiry-time", None)
    assert (expiry is None, now.properties.absolute_expiry_time) == (was.properties.absolute_expiry_time is None, None)
    original = entries(raw, 0x72)  # if a name is repeated, a null can hide an earlier value
    assert {pair for pair in original.items() if pair[1] != b"\x40"} <= annotations.items()
    assert annotations.keys() <= original.keys()
    assert b"\x40" not in annotations.values()
    others = {name: raw for name, raw in entries(raw, 0x74).items() if name != RETRY_HEADER}
    assert entries(new, 0x74) == {**others, RETRY_HEADER: sized(0xA1, b"%d" % attempt)}
    assert dict(now.headers) == {**was.headers, RETRY_HEADER: b"%d" % attempt}
    assert copy(new, retry_header=RETRY_HEADER, attempt=attempt) == new


@many
@given(messages, ascii_text.map(bytes.decode), st.integers(0, (1 << 63) - 1), st.booleans())
def test_an_annotation_changes_one_section(raw: bytes, name: str, number: int, stamp: bool) -> None:
    """DESIGN 6, Scheduled: the annotation is there, the others stay, no other section is touched."""
    annotated = with_annotation(raw, name, Timestamp(number) if stamp else number)
    assert outside(annotated, 0x72) == outside(raw, 0x72)
    now = entries(annotated, 0x72)
    value = now.pop(name)
    assert (value[0] == 0x83) is stamp
    assert int.from_bytes(value[1:]) == number
    assert now == {other: raw for other, raw in entries(raw, 0x72).items() if other != name}


def withstand(raw: bytes) -> None:
    """Whatever the bytes are, whatever is done with them: it is done, or they are undecodable."""
    for call in (
        partial(look, raw),
        partial(copy, raw, retry_header=RETRY_HEADER, attempt=1),
        partial(with_annotation, raw, "a", 1),
    ):
        with suppress(Undecodable):
            call()
    assert isinstance(copy(raw), bytes)


@many
@given(st.binary(max_size=60) | st.binary(max_size=60).map(lambda noise: b"\x00\x53\x73\xc0" + noise))
@example(b"\x00\x53\x73\xc0\x02\x01\x00\x00\x53\x75\xa0\x00")
def test_noise_is_undecodable(raw: bytes) -> None:
    """A-7.4: bytes that are no message are undecodable and nothing else, in whatever way one looks at them."""
    withstand(raw)


@many
@given(messages, st.integers(0, 1000), st.lists(st.tuples(st.integers(0, 1000), st.integers(0, 255)), max_size=3))
def test_a_broken_message_is_undecodable(raw: bytes, cut: int, wrong: list[tuple[int, int]]) -> None:
    """A-7.4: a message cut short or with a wrong byte is read or undecodable; reading what was split never fails."""
    withstand(raw[: cut % (len(raw) + 1)])
    spoilt = bytearray(raw or b"\0")
    for at, byte in wrong:
        spoilt[at % len(spoilt)] = byte
    withstand(bytes(spoilt))
