"""Hypothesis strategies for outgoing messages and encoded AMQP messages."""

from hypothesis import strategies as st

from links.amqp.wire.headers import WELL_KNOWN
from settlement.attempts import RETRY_HEADER
from settlement.delivery import OutgoingMessage

NONE = b"\x40"


texts = st.text(st.characters(codec="utf-8"), max_size=20)
utf8 = texts.map(str.encode)
ascii_text = st.text(st.characters(codec="ascii"), max_size=20).map(str.encode)
own_headers = st.dictionaries(
    st.one_of(texts, st.just(RETRY_HEADER)).filter(lambda name: name not in WELL_KNOWN),
    st.one_of(st.binary(max_size=20), utf8, st.binary(min_size=250, max_size=260)),
    max_size=8,
)
known_headers = st.fixed_dictionaries(
    {}, optional={"message-id": utf8, "reply-to": utf8, "correlation-id": utf8, "content-type": ascii_text}
)
outgoing_messages = st.builds(
    lambda body, own, known, key: OutgoingMessage(body, {**own, **known}, key),
    st.one_of(st.binary(), st.binary(min_size=250, max_size=260)),
    own_headers,
    known_headers,
    st.none() | texts,
)


def sized(code: int, payload: bytes, count: int | None = None, *, long: bool = False) -> bytes:
    """Encode a variable-width value in its short or long form, independently of the library's encoder."""
    width = 0 if count is None else 4 if long else 1
    size, counted = len(payload) + width, b"" if count is None else count.to_bytes(width)
    head = bytes((code + 0x10,)) + size.to_bytes(4) if long else bytes((code, size))
    return head + counted + payload


def forms(code: int, payload: bytes) -> st.SearchStrategy[bytes]:
    return st.booleans().map(lambda long: sized(code, payload, long=long or len(payload) > 255))


def texted(code: int) -> st.SearchStrategy[bytes]:
    return st.binary(max_size=20).flatmap(lambda value: forms(code, value))


def fixed(code: int, size: int) -> st.SearchStrategy[bytes]:
    return st.binary(min_size=size, max_size=size).map(lambda payload: bytes((code,)) + payload)


def packed(code: int, values: list[bytes], *, long: bool) -> bytes:
    payload = b"".join(values)
    return sized(code, payload, len(values), long=long or len(payload) > 250 or len(values) > 255)


names = utf8.flatmap(lambda name: forms(0xA1, name)) | ascii_text.flatmap(lambda name: forms(0xA3, name))
scalars = st.one_of(
    st.sampled_from([NONE, b"\x41", b"\x42", b"\x43", b"\x44"]),
    *(fixed(code, 1) for code in (0x50, 0x51, 0x52, 0x53, 0x54, 0x55, 0x56)),
    *(fixed(code, 2) for code in (0x60, 0x61)),
    *(fixed(code, 4) for code in (0x70, 0x71, 0x72, 0x73, 0x74)),
    *(fixed(code, 8) for code in (0x80, 0x81, 0x82, 0x83, 0x84)),
    *(fixed(code, 16) for code in (0x94, 0x98)),
    *(texted(code) for code in (0xA0, 0xA1, 0xA3)),
)


def lists(of: st.SearchStrategy[bytes], max_size: int = 5) -> st.SearchStrategy[bytes]:
    return st.builds(
        lambda values, long: packed(0xC0, values, long=long), st.lists(of, max_size=max_size), st.booleans()
    )


def maps(keys: st.SearchStrategy[bytes], values: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    pairs = st.lists(st.tuples(keys, values).map(b"".join), max_size=4)
    return st.builds(
        lambda pairs, long: sized(0xC1, b"".join(pairs), 2 * len(pairs), long=long or sum(map(len, pairs)) > 250),
        pairs,
        st.booleans(),
    )


values = st.recursive(
    scalars,
    lambda inner: lists(inner) | maps(names, inner) | st.tuples(st.just(b"\x00"), inner, inner).map(b"".join),
    max_leaves=5,
)
keys = names | st.just(sized(0xA1, RETRY_HEADER.encode()))
counts = st.sampled_from([NONE, b"\x43", b"\x52\x03", b"\x70\x00\x00\x00\x02"])
headers = st.builds(
    lambda durable, priority, ttl, count: packed(0xC0, [durable, priority, ttl, b"\x41", count], long=False),
    st.sampled_from([NONE, b"\x41", b"\x42", b"\x56\x01"]),
    st.just(NONE) | fixed(0x50, 1),
    st.just(NONE) | fixed(0x70, 4),
    counts,
)


def described(code: int, value: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    codes = st.sampled_from([b"\x00\x53" + bytes((code,)), b"\x00\x80" + bytes(7) + bytes((code,))])
    return st.tuples(codes, value).map(b"".join)


bodies = st.one_of(
    st.lists(described(0x75, texted(0xA0)), max_size=3).map(b"".join),
    described(0x76, lists(values)),
    described(0x77, values),
)
messages = st.tuples(
    st.just(b"") | described(0x70, headers),
    st.just(b"") | described(0x71, maps(names, values)),
    st.just(b"") | described(0x72, maps(names, values)),
    st.just(b"") | described(0x73, lists(scalars, 14)),
    st.just(b"") | described(0x74, maps(keys, values)),
    bodies,
    st.just(b"") | described(0x78, maps(names, values)),
).map(b"".join)
