"""Follow the FastAPI recipe of docs/recipes.md, in this environment or in a new one."""

import os
import re
import shlex
import signal
import socket
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx  # noqa: ASYNC127 -- the client that the tests lock

from tests.support.manual_pages import Page
from tests.support.waiting import block_until

PAGE = Page("recipes")
INSTALL, INIT, REVISION, UPGRADE, WEB, WORKER = map(shlex.split, "".join(PAGE.blocks("sh")).splitlines())
COMBINED = shlex.split(re.search(r"`(hypercorn store\S+)`", PAGE.text)[1])


def save_files(folder):
    for block in PAGE.blocks("python"):
        path = folder / re.match(r"# (\S+)\n", block)[1]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block)


def count(connection, rows):
    return connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]  # noqa: S608 -- constants


class Carrier(BaseHTTPRequestHandler):
    """Answers with the path, which stands in for a tracking number."""

    def do_PUT(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.path.encode())


@contextmanager
def carrier():
    """Yield the URL of a carrier."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Carrier) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class Store:
    """The recipe's project. `programs` gives the command for each program on the page, and `variables` are added."""

    def __init__(self, folder, programs, **variables):
        self.folder, self.programs = folder, programs
        inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        self.environment = {**inherited, "no_proxy": "127.0.0.1", **variables}

    @contextmanager
    def running(self, program, *arguments, **options):
        """Yield a process, whose output pytest shows on failure. Kill it at the end if it still runs."""
        command = [*self.programs(program), *arguments]
        with subprocess.Popen(command, cwd=self.folder, env=self.environment, **options) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, *command):
        with self.running(*command) as process:
            assert process.wait(120) == 0

    @contextmanager
    def serving(self, *command):
        """Yield the server and a client for it. Without workers, the server is one process that can be killed."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
            limits = httpx.Limits(max_keepalive_connections=0)  # Hypercorn closes a connection after an error
            with (
                self.running(*command, "--workers", "0", "--bind", f"fd://{fd}", pass_fds=[fd]) as server,
                httpx.Client(base_url=url, trust_env=False, timeout=60, limits=limits) as client,
            ):
                yield server, client

    def migrate(self):
        self.run(*INIT)
        save_files(self.folder)
        self.run(*REVISION)
        self.run(*UPGRADE)

    def ship_an_order(self, connection):
        """Check that a job commits with its order, and that the worker stores one parcel for two copies of it."""
        connection.execute("ALTER TABLE orders ADD UNIQUE (item) DEFERRABLE INITIALLY DEFERRED")  # fails the commit
        with self.serving(*WEB) as (_, client):
            assert [client.post("/orders", json={"item": "lamp"}).status_code for _ in range(2)] == [202, 500]
        assert (count(connection, "orders"), count(connection, "ship")) == (1, 1)

        connection.execute("INSERT INTO ship (body) SELECT body FROM ship")
        with self.running(*WORKER) as worker:
            block_until(lambda: count(connection, "ship") == 0, worker)
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(60) == 0
        assert connection.execute("SELECT order_id, tracking FROM parcels").fetchall() == [(1, "/parcels/1")]
        assert count(connection, "dead_ship") == 0
