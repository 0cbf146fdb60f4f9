"""The errors from `links.amqp.connections.dial.explain` when the peer speaks another protocol or denies access."""

import ssl
import traceback

import pytest
import trio
import trustme

from tests.support.waiting import PATIENCE, until

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from links.amqp.connections.dial import dial, explain
from links.amqp.connections.urls import Target, parse
from links.amqp.embedded.broker import EmbeddedBroker
from links.amqp.engine.client_connection import ClientConnection
from links.amqp.engine.engine import Engine
from links.amqp.engine.settings import Login, Settings
from links.errors import ConnectionBroken, LinkError, LinkRefused
from tests.support.amqp_peers import (
    AMQP_091_HEADER,
    PASSWORD,
    USER,
    Peer,
    closes_at_once,
    listening,
    replies,
    resets,
    sends_smtp_banner,
    server_context,
    tls_server,
)

pytestmark = [pytest.mark.amqp, pytest.mark.slow]

WRONG_CREDENTIAL = "hush8"
"""Like the correct password, this must not appear in any error."""


async def open_error(stream: trio.abc.Stream, target: Target, login: Login, idle_timeout: float = 30.0) -> LinkError:
    """Run a connection that fails to open, and return the explained error."""
    connection = ClientConnection(stream, Engine(Settings("client", target.hostname, login, idle_timeout)))
    try:
        with trio.fail_after(PATIENCE):
            await connection.run()
    except LinkError as error:
        assert connection.remote is None
        try:
            raise explain(error, target, login, opened=False) from error
        except LinkError as failure:
            return failure
    raise AssertionError("the connection unexpectedly succeeded")


PLAIN = Login("PLAIN", USER, PASSWORD)
NO_AMQP = "the peer does not speak AMQP 1.0 with SASL (it sent {}); check the host and port"
NO_DATA = (
    "the peer closed the connection without sending any data; the broker may be down, or may require TLS on this port"
)


@pytest.mark.parametrize(
    ("peer", "kind", "reason"),
    [
        (replies(b"\x15\x03\x03\x00\x02\x02\x0a"), LinkRefused, "the peer speaks TLS: use amqps://"),
        (replies(b"\x15\x03\x01"), LinkRefused, "the peer speaks TLS: use amqps://"),
        (
            replies(b"HTTP/1.1 400 Bad Request\r\nX-Quote: '[\\x41]'\r\n\r\n" + b"x" * 5000),
            LinkRefused,
            "the peer speaks HTTP: the URL may have the management port instead of the AMQP port",
        ),
        (
            replies(AMQP_091_HEADER),
            LinkRefused,
            "the peer speaks only AMQP 0-9-1: enable AMQP 1.0 on the broker, or check the port",
        ),
        (
            replies(b"AMQP\x00\x01\x00\x00"),
            LinkRefused,
            NO_AMQP.format("b'AMQP\\x00\\x01\\x00\\x00'"),
        ),
        (
            sends_smtp_banner,
            LinkRefused,
            NO_AMQP.format("b'220 mail.example'"),
        ),
        (
            replies(bytes(range(7, 250))),
            LinkRefused,
            NO_AMQP.format(r"b'\x07\x08\t\n\x0b\x0c\r\x0e\x0f\x10\x11\x12\x13\x14\x15\x16'"),
        ),
        (
            replies(b"'\xff\x00\\x41\n[]", stays=True),
            LinkRefused,
            NO_AMQP.format(r'''b"'\xff\x00\\x41\n[]"'''),
        ),
        (replies(b""), ConnectionBroken, NO_DATA),
        (
            replies(b"AMQP\x03\x01\x00\x00"),
            ConnectionBroken,
            "the peer disconnected without an AMQP close frame",
        ),
        (
            replies(b"AMQP\x03\x01\x00\x00" + bytes(range(7, 60))),
            ConnectionBroken,
            "amqp:connection:framing-error: malformed frame",
        ),
        (resets, ConnectionBroken, "the connection was lost; the broker may be down, or may require TLS on this port"),
    ],
)
async def test_wrong_protocol_is_identified_from_the_reply(peer: Peer, kind: type[LinkError], reason: str) -> None:
    """Another protocol is a refusal, while a disconnect is transient. No error contains a credential."""
    async with listening(peer) as port:
        target = parse(f"amqp://{USER}:{PASSWORD}@127.0.0.1:{port}")
        failure = await open_error(await dial(target), target, PLAIN)
    assert (type(failure), str(failure)) == (kind, f"amqp://127.0.0.1:{port}: {reason}")
    formatted = "".join(traceback.format_exception(failure))
    assert USER not in formatted
    assert PASSWORD not in formatted


@pytest.mark.parametrize("answer", [b"", b"AMQP", b"AMQP\x03\x01\x00\x00"], ids=["none", "partial header", "header"])
async def test_silent_peer_is_a_transient_failure(answer: bytes) -> None:
    """The client does not send its password before the peer offers a SASL mechanism."""
    received = bytearray()

    async def peer(stream: trio.SocketStream) -> None:
        await stream.send_all(answer)
        while data := await stream.receive_some():
            received.extend(data)

    async with listening(peer) as port:
        target = Target(False, "127.0.0.1", port)
        failure = await open_error(await dial(target), target, PLAIN, idle_timeout=0.3)
        await until(lambda: received)  # After a stall, the client can time out before the peer has read anything.
    assert isinstance(failure, ConnectionBroken)
    assert str(failure).startswith(f"{target.name}: the peer did not respond (amqp:resource-limit-exceeded: ")
    assert received == b"AMQP\x03\x01\x00\x00"


async def test_immediate_close_suggests_tls() -> None:
    async with listening(closes_at_once) as port:
        target = Target(False, "127.0.0.1", port)
        failure = await open_error(await dial(target), target, PLAIN)
    assert isinstance(failure, ConnectionBroken)
    assert str(failure).endswith("; the broker may be down, or may require TLS on this port")


async def test_plaintext_connection_to_openssl_suggests_tls() -> None:
    """OpenSSL closes without an alert, so the error can only hint at TLS. Erlang (RabbitMQ) does send one."""
    async with listening(tls_server(server_context(trustme.CA().issue_cert("127.0.0.1")))) as port:
        target = Target(False, "127.0.0.1", port)
        failure = await open_error(await dial(target), target, PLAIN)
    assert (type(failure), str(failure)) == (ConnectionBroken, f"amqp://127.0.0.1:{port}: {NO_DATA}")


@pytest.mark.parametrize(
    ("users", "login", "reason"),
    [
        ({USER: PASSWORD}, Login("PLAIN", USER, WRONG_CREDENTIAL), "SASL PLAIN authentication failed ("),
        ({USER: PASSWORD}, Login("PLAIN", "robin", PASSWORD), "SASL PLAIN authentication failed ("),
        ({USER: PASSWORD}, Login("ANONYMOUS"), "the peer does not offer SASL ANONYMOUS; "),
        ({USER: PASSWORD}, Login("EXTERNAL"), "the peer does not offer SASL EXTERNAL; "),
        (None, Login("PLAIN", USER, PASSWORD), "the peer does not offer SASL PLAIN; "),
    ],
)
async def test_failed_login_is_a_refusal(users: dict[str, str] | None, login: Login, reason: str) -> None:
    """The error names the SASL mechanism, but not the user or the password."""
    async with EmbeddedBroker(users=users, anonymous=users is None).serve() as url:
        target = parse(url)
        failure = await open_error(await dial(target), target, login)
    assert isinstance(failure, LinkRefused)
    assert str(failure).startswith(f"{target.name}: {reason}")
    formatted = "".join(traceback.format_exception(failure))
    for secret in (USER, "robin", PASSWORD, WRONG_CREDENTIAL):
        assert secret not in formatted


def test_error_after_open_names_the_target_without_hints() -> None:
    target = Target(False, "broker", 5672, "shop")
    for error in (ConnectionBroken("the connection was lost"), LinkRefused("amqp:not-found")):
        failure = explain(error, target, PLAIN, opened=True)
        assert (type(failure), str(failure)) == (type(error), f"amqp://broker:5672/shop: {error}")


LOST = "the connection was lost"
ABORTED = "the peer disconnected without an AMQP close frame"


@pytest.mark.parametrize(
    ("target", "text", "hints"),
    [
        (Target(False, "broker", 5672), LOST, "; the broker may be down, or may require TLS on this port"),
        (Target(True, "broker", 5671), LOST, "; the broker may be down, or may require a client certificate"),
        (Target(False, "broker", 5672), ABORTED, ""),
    ],
)
def test_disconnect_before_open_suggests_likely_causes(target: Target, text: str, hints: str) -> None:
    """TLS is suggested only if the peer has not spoken AMQP."""
    assert str(explain(ConnectionBroken(text), target, PLAIN, opened=False)) == f"{target.name}: {text}{hints}"


def test_error_condition_from_the_peer_is_reported_verbatim() -> None:
    failure = explain(LinkRefused("amqp:not-allowed: a timeout of yours"), parse("amqp://broker"), PLAIN, opened=False)
    assert str(failure) == "amqp://broker:5672: amqp:not-allowed: a timeout of yours"


@pytest.mark.parametrize("untrusted", [False, True])
async def test_missing_or_untrusted_client_certificate_is_a_refusal(untrusted: bool) -> None:
    """TLS 1.3 reports this after the handshake, so the error comes from the connection rather than `dial`."""
    ca, client_context = trustme.CA(), ssl.create_default_context()
    ca.configure_trust(client_context)
    context = server_context(ca.issue_cert("127.0.0.1"))
    ca.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if untrusted:
        trustme.CA().issue_cert("wren@nest.example").configure_cert(client_context)
    async with listening(tls_server(context)) as port:
        target = Target(True, "127.0.0.1", port)
        failure = await open_error(await dial(target, client_context), target, Login("EXTERNAL"))
    assert isinstance(failure, LinkRefused)
    assert str(failure).startswith(f"amqps://127.0.0.1:{port}: the peer requires a trusted client certificate (tlsv1")
