"""The `trio-settlement` command. It needs the `cli` extra."""

import sys

from links.base.extras import missing_extra


def main() -> None:
    """Run the command, and exit with its status."""
    try:
        from actors.cli.commands import command  # noqa: PLC0415 -- an extra
    except ModuleNotFoundError as error:
        sys.stderr.write(f"Error: {missing_extra('cli', 'the trio-settlement command', error)}\n")
        sys.exit(2)
    command(prog_name="trio-settlement")
