"""Pgpool-II on loopback: the system's, or Debian's package."""

import os
import shutil
import signal
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psycopg

from tests.servers import packages, processes
from tests.servers.folders import temporary_folder
from tests.servers.postgres import probe


def install():
    """Return the program and the environment variables that it needs. Raises `Unavailable`."""
    if found := shutil.which("pgpool", path=packages.PATH):
        return Path(found), {}
    root = packages.debian("pgpool2")
    return root / "usr" / "sbin" / "pgpool", packages.library_path(root)


@contextmanager
def pgpool(url, **settings):
    """Yield the URL of the same database through Pgpool-II. `settings` go to pgpool.conf. Raises `Unavailable`.

    The server must trust the user of `url`.
    """
    program, environment = install()
    with temporary_folder("pgpool") as folder:
        server, port = urlsplit(url), processes.free_port()
        lines = {"listen_addresses": "127.0.0.1", "port": port, "pcp_listen_addresses": "", "num_init_children": 12}
        lines |= {"backend_clustering_mode": "streaming_replication", "sr_check_user": server.username}
        lines |= {"backend_hostname0": server.hostname, "backend_port0": server.port, "backend_weight0": 1}
        lines |= dict.fromkeys(("socket_dir", "pcp_socket_dir", "wd_ipc_socket_dir", "logdir"), folder)
        lines |= {"sr_check_period": 0, "pid_file_name": folder / "pid", **settings}
        (folder / "pgpool.conf").write_text("".join(f"{key} = '{value}'\n" for key, value in lines.items()))
        (folder / "pcp.conf").touch()
        processes.give_to_server(folder)
        pooled = server._replace(netloc=f"{server.username}@127.0.0.1:{port}").geturl()
        command = [*processes.run_as(), program, "-n", "-f", folder / "pgpool.conf", "-F", folder / "pcp.conf"]
        process = processes.start(
            command, folder, lambda: probe(pooled), psycopg.OperationalError, os.environ | environment
        )
        try:
            yield pooled
        finally:
            processes.stop(process, signal.SIGINT)  # SIGKILL would leave its children and its shared memory
