"""TLS and credential loading, with a generated service account and a token server on loopback."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import AsyncGenerator, Generator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import grpc
import pytest
import trio
import trustme
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from links.pubsub.asyncio_bridge import open_bridge
from links.pubsub.embedded.faults import Faults
from links.pubsub.embedded.service import Service

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

TOKEN = "test-token"  # noqa: S105 -- not a real credential
PROGRAM = """
import sys, trio
from actors import connected
from links.pubsub import PubSubBroker
from links.pubsub.wire import CREATE_TOPIC

async def main():
    broker = PubSubBroker("shop", endpoint=sys.argv[1])
    async with connected(broker):
        await broker.connection.call(CREATE_TOPIC, CREATE_TOPIC.request(name="projects/shop/topics/orders"))
        print("published as", await broker.publisher("orders").publish(b"a lamp"))

trio.run(main)
"""


class AuthRecorder(grpc.GenericRpcHandler):
    """Records the authorization header of each call."""

    def __init__(self, service: Service) -> None:
        self.authorizations = set[Any]()
        self._handlers = service.handlers()

    def service(self, handler_call_details: Any) -> Any:
        self.authorizations.add(dict(handler_call_details.invocation_metadata).get("authorization"))
        return next(filter(None, (handler.service(handler_call_details) for handler in self._handlers)), None)


@pytest.fixture
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
async def tls_server(authority: trustme.CA) -> AsyncGenerator[tuple[str, AuthRecorder], None]:
    """Serve the embedded service over TLS."""
    certificate = authority.issue_cert("localhost")
    (chain, *_), key = certificate.cert_chain_pems, certificate.private_key_pem
    service = Service(Faults())
    recorder = AuthRecorder(service)

    async def start() -> tuple[Any, int]:
        server = grpc.aio.server()
        server.add_generic_rpc_handlers([recorder])
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key.bytes(), chain.bytes())]))
        await server.start()
        return server, port

    async with open_bridge(5.0) as bridge:
        service.bridge = bridge
        server, port = await bridge.run(start())
        yield f"localhost:{port}", recorder
        await bridge.run(server.stop(None))


@pytest.fixture
def account(tmp_path: Path) -> Generator[Path, None, None]:
    """Write a service account file that points to a local token server."""

    class TokenHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"access_token": TOKEN, "expires_in": 3600}).encode())

        def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 -- the base class names it
            pass

    key = rsa.generate_private_key(65537, 2048).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with ThreadingHTTPServer(("127.0.0.1", 0), TokenHandler) as server:
        Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        account_info = {
            "type": "service_account",
            "project_id": "shop",
            "private_key": key.decode(),
            "client_email": "orders@shop.example",
            "token_uri": f"http://127.0.0.1:{server.server_port}/token",
        }
        path = tmp_path / "account.json"
        path.write_text(json.dumps(account_info))
        yield path
        server.shutdown()


async def test_application_default_credentials_over_tls(
    tls_server: tuple[str, AuthRecorder], authority: trustme.CA, account: Path, tmp_path: Path
) -> None:
    """The process loads the account named in its environment, fetches a token and sends it with each call."""
    target, recorder = tls_server
    roots = tmp_path / "roots.pem"
    authority.cert_pem.write_to_path(str(roots))
    environment = {
        **os.environ,
        "GOOGLE_APPLICATION_CREDENTIALS": str(account),
        "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH": str(roots),
        "PYTHONPATH": str(Path(__file__).parent.parent.parent),
    }
    environment.pop("PUBSUB_EMULATOR_HOST", None)
    with trio.fail_after(60):
        done = await trio.run_process(
            [sys.executable, "-c", PROGRAM, target],
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env=environment,
        )
    assert re.fullmatch(rb"published as \d+\n", done.stdout), done.stderr.decode()
    assert recorder.authorizations == {f"Bearer {TOKEN}"}
