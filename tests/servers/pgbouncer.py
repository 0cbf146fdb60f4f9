"""PgBouncer in transaction mode on loopback: the system's, or Debian's package."""

import os
import shutil
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

import psycopg
from psycopg.conninfo import conninfo_to_dict

from tests.servers import packages, processes
from tests.servers.folders import temporary_folder
from tests.servers.postgres import probe


def install():
    """Return the program and the environment variables that it needs. Raises `Unavailable`."""
    if found := shutil.which("pgbouncer", path=packages.PATH):
        return Path(found), {}
    root = packages.debian("pgbouncer")
    return root / "usr" / "sbin" / "pgbouncer", packages.library_path(root)


@contextmanager
def pgbouncer(url, **settings):
    """Yield the URL of the same database through a pooler. `settings` go to pgbouncer.ini. Raises `Unavailable`.

    The pooler accepts any user, and logs in to the server as the user of `url`.
    """
    program, environment = install()
    with temporary_folder("pgbouncer") as folder:
        port = processes.free_port()
        to = {key: value for key, value in conninfo_to_dict(url).items() if key in {"host", "port", "user", "password"}}
        lines = {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": "", "auth_type": "any"}
        lines |= {"pool_mode": "transaction", **settings}
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = {' '.join(f'{key}={value}' for key, value in to.items())}\n"
            "[pgbouncer]\n" + "\n".join(f"{key} = {value}" for key, value in lines.items())
        )
        processes.give_to_server(folder)
        pooled = urlunsplit(urlsplit(url)._replace(netloc=f"{to.get('user', 'postgres')}@127.0.0.1:{port}"))
        command = [*processes.run_as("KILL"), program, "pgbouncer.ini"]
        with processes.running(
            command, folder, lambda: probe(pooled), psycopg.OperationalError, os.environ | environment
        ):
            yield pooled
