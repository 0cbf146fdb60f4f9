"""Calls the `trio-settlement` command on the module `shop` and the SQLite file `shop.db` in the current directory."""

import io
import json
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

from click.testing import CliRunner

from actors.cli.commands import command


class Keyboard(io.BytesIO):
    """Standard input that is a terminal, with what the operator types."""

    def isatty(self):
        return True


def sql(statement, *values):
    with closing(sqlite3.connect("shop.db", isolation_level=None)) as connection:
        return connection.execute(statement, values).fetchall()


def invoke(line, stdin=None):
    try:
        return CliRunner().invoke(command, shlex.split(line, comments=True), stdin, catch_exceptions=False)
    finally:
        sys.modules.pop("shop", None)


def call(line, code=0, stdin=None):
    result = invoke(line, stdin)
    assert result.exit_code == code, result.output
    assert "Traceback" not in result.output
    return result


def objects(line, code=0):
    return [json.loads(each) for each in call(f"{line} --json", code).stdout.splitlines()]


@contextmanager
def started(line, **streams):
    with subprocess.Popen([sys.executable, "-um", "actors.cli", *line.split()], text=True, **streams) as process:
        try:
            yield process
        finally:
            process.kill()
