"""MariaDB (the system's, or Debian's package) and MySQL (from conda-forge) on loopback."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

import pymysql

from tests.servers import packages, processes
from tests.servers.folders import temporary_folder
from tests.servers.processes import give_to_server, run_as

Kind = Literal["mariadb", "mysql"]
KINDS = ("mariadb", "mysql")
MYSQL_VERSION = os.environ.get("TEST_MYSQL_VERSION", "8.4")

_SETTINGS = {
    "bind-address": "127.0.0.1",
    "innodb-buffer-pool-size": "128M",
    "innodb-doublewrite": "0",
    "skip-log-bin": None,
    "max-connections": "1000",
    "performance-schema": "OFF",
}
_CREATE_USER = """CREATE USER IF NOT EXISTS tests@'%' IDENTIFIED BY 'secret';
GRANT ALL ON *.* TO tests@'%' WITH GRANT OPTION;
"""


@cache
def install(kind):
    """Return the server's command, its environment, and an initialized data directory to copy. Raises `Unavailable`."""
    environment = {**os.environ, "PATH": packages.PATH}
    if kind == "mysql":
        program = packages.conda("mysql-server", MYSQL_VERSION) / "bin" / "mysqld"
        command = [program, "--no-defaults", "--mysqlx=OFF", "--secure-file-priv=NULL"]
        initialize = [*command, "--initialize-insecure"]
    else:
        needed = ("mariadbd", "mariadb-install-db", "my_print_defaults")
        found = [shutil.which(name, path=packages.PATH) for name in needed]
        if all(found):
            program = Path(found[0]).resolve()
        else:
            root = packages.debian("mariadb-server-core", "mariadb-client-core")
            program = root / "usr" / "sbin" / "mariadbd"
            environment |= packages.library_path(root)
        base = program.parents[1]
        command = [program, "--no-defaults", f"--basedir={base}"]
        initialize = [base / "bin" / "mariadb-install-db", *command[1:], "--force", "--skip-test-db"]
        initialize += ["--skip-name-resolve", "--auth-root-authentication-method=normal"]

    def build(template):
        with temporary_folder("mysql") as folder:
            give_to_server(folder)
            arguments = [*run_as("KILL"), *initialize, f"--datadir={folder}/data", f"--tmpdir={folder}"]
            done = subprocess.run(
                arguments, capture_output=True, text=True, check=False, cwd=folder, env=environment, timeout=300
            )
            assert done.returncode == 0, done.stdout + done.stderr
            shutil.copytree(folder / "data", template)

    build_id = sha256(f"{program} {program.stat().st_mtime}".encode()).hexdigest()[:12]
    return command, environment, packages.cached(f"{kind}-data-{build_id}", build)


class Server:
    """A server that can be stopped and started again on the same port. It ends with the thread that started it."""

    def __init__(self, folder, kind, **settings):
        """Create its files. `settings` are server options, with _ for -. Raises `Unavailable`."""
        command, self._environment, template = install(kind)
        self.kind = kind
        self._folder, self._port, self._process = folder, processes.free_port(), None
        self.url = f"{kind}://tests:secret@127.0.0.1:{self._port}/"
        self.socket = folder / "socket"
        shutil.copytree(template, folder / "data")
        (folder / "data" / "auto.cnf").unlink(missing_ok=True)  # MySQL's UUID, which a replica must not share
        (folder / "temporary").mkdir()  # at start-up a server deletes every temporary table in its tmpdir
        (folder / "init.sql").write_text(_CREATE_USER)
        folder.chmod(0o755)
        give_to_server(folder)
        options = {"datadir": folder / "data", "tmpdir": folder / "temporary", "init-file": folder / "init.sql"}
        options |= {"port": self._port, "socket": self.socket, "pid-file": folder / "pid", **_SETTINGS}
        options |= {name.replace("_", "-"): value for name, value in settings.items()}
        arguments = [f"--{name}" if value is None else f"--{name}={value}" for name, value in options.items()]
        self._command = [*run_as("KILL"), *command, *arguments]

    def start(self):
        """Start the server and wait until it accepts a login."""
        errors = (OSError, pymysql.OperationalError)
        self._process = processes.start(self._command, self._folder, self._log_in, errors, self._environment)

    def _log_in(self):
        processes.check_port(self._port)  # PyMySQL leaks its socket if nobody listens
        pymysql.connect(user="tests", password="secret", host="127.0.0.1", port=self._port, read_timeout=60).close()  # noqa: S106

    def stop(self, *, crash=False):
        """Shut the server down, or kill it."""
        process, self._process = self._process, None
        if process is not None:
            processes.stop(process, signal.SIGKILL if crash else signal.SIGTERM)

    def _run(self, statement, *parameters):
        login = {"user": "tests", "password": "secret", "host": "127.0.0.1", "port": self._port}
        with pymysql.connect(**login, autocommit=True, read_timeout=90) as connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall()

    def binlog_position(self):
        """Return the file and the offset at which the binary log ends. The server needs the setting `log_bin`."""
        return self._run("SHOW BINARY LOGS")[-1][:2]

    def follow(self, primary):
        """Become a read-only replica of what another server writes from now on. Each needs its own `server_id`."""
        word = "MASTER" if self.kind == "mariadb" else "SOURCE"
        file, offset = primary.binlog_position()
        options = {"HOST": "127.0.0.1", "PORT": urlsplit(primary.url).port, "USER": "tests", "PASSWORD": "secret"}
        options |= {"LOG_FILE": file, "LOG_POS": offset, "SSL": int(self.kind == "mysql")}
        settings = ", ".join(f"{word}_{name} = {value!r}" for name, value in options.items())
        self._run(f"CHANGE {word.replace('SOURCE', 'REPLICATION SOURCE')} TO {settings}")
        self._run("START REPLICA")
        self._run("SET GLOBAL read_only = ON")

    def take_over_from(self, primary):
        """Wait for all that the primary has committed, stop following it, and accept writes."""
        ((events,),) = self._run("SELECT MASTER_POS_WAIT(%s, %s, 60)", *primary.binlog_position())
        assert events >= 0
        self._run("STOP REPLICA")
        self._run("SET GLOBAL read_only = OFF")

    @property
    def process(self):
        """The process id."""
        return self._process.pid


@contextmanager
def running_server(kind, **settings):
    """Run a `Server` until the block exits."""
    with temporary_folder("mysql") as folder:
        server = Server(folder, kind, **settings)
        try:
            server.start()
            yield server
        finally:
            server.stop(crash=True)
