"""TLS and Unix sockets on MySQL and MariaDB."""

import os
import socket
import uuid
from contextlib import suppress
from functools import partial
from urllib.parse import urlsplit

import pytest
import trio
import trustme

from links.errors import ConnectionBroken, LinkRefused
from links.sql import SqlBroker
from links.sql.mysql.url import peek_greeting
from tests.servers.folders import temporary_folder
from tests.servers.mysql import KINDS
from tests.support.mysql_fixtures import own_server, run

pytestmark = pytest.mark.mysql

REQUIRING_TLS = [
    "ssl_ca=ca.pem",
    "ssl_ca=ca.pem&ssl_verify_cert=0",
    "ssl_cert=client.pem",
    "ssl_verify_cert=1",
    "ssl_verify_identity=1",
    "ssl-mode=REQUIRED",
    "sslmode=verify_ca",
    "ssl_verify_cert=True",
]
NAMED, UNNAMED = "127.0.0.1", "localhost"
"""The host that the server's certificate is issued for, and another name of the same server."""
CASES = [
    # The account, the host, the query, the system's trust store, and the expected refusal.
    ("tls", UNNAMED, "", "other.pem", None),
    ("tls", NAMED, "ssl_disabled=1", "other.pem", "Access denied"),
    ("tls", UNNAMED, "ssl_ca=ca.pem", "other.pem", None),
    ("tls", NAMED, "ssl_ca=other.pem", "ca.pem", "certificate was rejected"),
    ("tls", NAMED, "ssl_ca=other.pem&ssl_verify_identity=0", "ca.pem", "certificate was rejected"),
    ("tls", NAMED, "ssl_ca=other.pem&ssl_verify_cert=0", "other.pem", None),
    ("tls", NAMED, "ssl_ca=absent.pem", "ca.pem", "cannot load"),
    ("tls", UNNAMED, "ssl_verify_cert=1", "ca.pem", None),
    ("tls", NAMED, "ssl_verify_cert=1", "other.pem", "certificate was rejected"),
    ("tls", NAMED, "ssl_ca=ca.pem&ssl_verify_identity=1", "other.pem", None),
    ("tls", UNNAMED, "ssl_ca=ca.pem&ssl_verify_identity=1", "other.pem", "Hostname mismatch"),
    ("tls", NAMED, "ssl_verify_identity=1", "ca.pem", None),
    ("tls", NAMED, "ssl_verify_cert=0&ssl_verify_identity=1", "other.pem", "certificate was rejected"),
    ("tls", UNNAMED, "ssl_verify_cert=1&ssl_verify_identity=1", "ca.pem", "Hostname mismatch"),
    ("tls", NAMED, "ssl-mode=DISABLED", "other.pem", "Access denied"),
    ("tls", UNNAMED, "ssl-mode=REQUIRED", "other.pem", None),
    ("tls", NAMED, "ssl-mode=REQUIRED&ssl-ca=other.pem", "ca.pem", "certificate was rejected"),
    ("tls", NAMED, "ssl-mode=VERIFY_CA&ssl_verify_cert=false", "other.pem", "certificate was rejected"),
    ("tls", NAMED, "ssl-mode=VERIFY_IDENTITY", "ca.pem", None),
    ("tls", UNNAMED, "ssl-mode=VERIFY_IDENTITY&ssl_check_hostname=false", "ca.pem", "Hostname mismatch"),
    ("tls", UNNAMED, "ssl_check_hostname=true", "ca.pem", "Hostname mismatch"),
    ("mutual", NAMED, "ssl_ca=ca.pem", "other.pem", "Access denied"),
    ("mutual", NAMED, "ssl_ca=ca.pem&ssl_cert=client.pem&ssl_key=client.key", "other.pem", None),
]


async def connect(url):
    async with SqlBroker(url).connect():
        pass


@pytest.fixture
def certificates(monkeypatch):
    """A working directory with certificates, which the server's user can read."""
    with temporary_folder("tls") as folder:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        trustme.CA().cert_pem.write_to_path(folder / "other.pem")
        for name, subject in (("server", NAMED), ("client", "client.invalid")):
            issued = authority.issue_cert(subject)
            issued.cert_chain_pems[0].write_to_path(folder / f"{name}.pem")
            issued.private_key_pem.write_to_path(folder / f"{name}.key")
        for path in (folder, *folder.iterdir()):
            path.chmod(0o755)
        monkeypatch.chdir(folder)
        yield folder


@pytest.mark.costly
@pytest.mark.servers
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_what_each_option_verifies(kind, certificates, monkeypatch):
    """The accounts require TLS, so a login proves that it was used. One test, so that the server starts once."""
    files = {"ssl_ca": "ca.pem", "ssl_cert": "server.pem", "ssl_key": "server.key"}
    with own_server(kind, **{option: str(certificates / name) for option, name in files.items()}) as server:
        run(server.url, "CREATE USER tls IDENTIFIED BY 'secret' REQUIRE SSL")
        run(server.url, "CREATE USER mutual IDENTIFIED BY 'secret' REQUIRE X509")
        wrong = []
        for user, host, query, trusted, refusal in CASES:
            monkeypatch.setenv("SSL_CERT_FILE", trusted)
            try:
                trio.run(
                    connect, f"{kind}://{user}:secret@{host}:{urlsplit(server.url).port}/information_schema?{query}"
                )
                result = "connected"
            except LinkRefused as error:
                result = str(error)
            if (refusal or "connected") not in result:
                wrong.append((user, host, query, result))
        url = f"{kind}+pymysql://tls:secret@{UNNAMED}:{urlsplit(server.url).port}/information_schema?ssl_ca=ca.pem"
        trio.run(connect, f"{url}&ssl_check_hostname=false")
        with pytest.raises(LinkRefused, match="Hostname mismatch"):
            trio.run(connect, url)
    assert wrong == []


@pytest.mark.servers
@pytest.mark.parametrize("query", ["", "&ssl_disabled=1"])
async def test_the_first_login_through_a_unix_socket(query, mysql_database):
    """A new account is not in MySQL's password cache, so the server asks for the whole password."""
    ((path,),) = run(mysql_database, "SELECT @@socket")
    if not os.access(path, os.W_OK):
        pytest.skip("the server's Unix socket is not accessible")
    user = f"u{uuid.uuid4().hex[:12]}"
    run(mysql_database, f"CREATE USER {user}@localhost IDENTIFIED BY 'secret'")
    try:
        await connect(f"mysql://{user}:secret@/information_schema?unix_socket={path}{query}")
    finally:
        run(mysql_database, f"DROP USER {user}@localhost")


def packet(payload):
    return len(payload).to_bytes(4, "little") + payload


WITHOUT_TLS = packet(b"\x0a8.4.0\0" + b"\xff" * 12 + b"\0\xff\xf7")
"""A greeting with every capability except TLS."""


@pytest.mark.parametrize(
    ("query", "greeting", "kind", "message"),
    [
        *((query, WITHOUT_TLS, LinkRefused, "does not offer it") for query in REQUIRING_TLS),
        ("ssl_verify_cert=1", b"HTTP/1.1 400 Bad Request", LinkRefused, "does not offer it"),
        ("ssl_verify_cert=1", packet(b"\xff\x10\x04Too many connections"), ConnectionBroken, "connections$"),
        ("ssl_verify_cert=1", b"", ConnectionBroken, "before the server sent its greeting"),
    ],
)
async def test_nothing_is_sent_to_a_server_that_offers_no_tls(query, greeting, kind, message):
    received, closed = bytearray(), trio.Event()

    async def serve(stream):
        with suppress(trio.BrokenResourceError):
            await stream.send_all(greeting)
            await stream.send_eof()
            async for data in stream:
                received.extend(data)
        closed.set()

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        with pytest.raises(kind, match=message):
            await connect(f"mysql://app:secret@127.0.0.1:{listener.socket.getsockname()[1]}/shop?{query}")
        await closed.wait()
        nursery.cancel_scope.cancel()
    assert received == b""


@pytest.mark.parametrize("query", REQUIRING_TLS)
def test_tls_cannot_be_both_required_and_disabled(query):
    with pytest.raises(ValueError, match="ssl_disabled=1"):
        SqlBroker(f"mysql://127.0.0.1/shop?{query}&ssl_disabled=1")


def test_a_greeting_that_arrives_in_pieces():
    client, server = socket.socketpair()
    pieces = iter([WITHOUT_TLS[:2], WITHOUT_TLS[2:9], WITHOUT_TLS[9:]])

    def send_more():
        server.sendall(next(pieces))
        return False

    with client, server:
        send_more()
        with pytest.raises(ConnectionError):
            peek_greeting(client, 3600, lambda: True)
        with pytest.raises(ConnectionError):
            peek_greeting(client, 0.001, lambda: False)
        assert peek_greeting(client, 60, send_more) == WITHOUT_TLS[4:]
        assert client.recv(100) == WITHOUT_TLS
