"""Prometheus's tool for testing rules: the system's, or Debian's package."""

import shutil
from pathlib import Path

from tests.servers import packages


def install():
    """Return the program. Raises `Unavailable`."""
    if found := shutil.which("promtool", path=packages.PATH):
        return Path(found)
    program = packages.debian("prometheus") / "usr" / "bin" / "promtool"
    if not program.exists():  # it may have a package of its own
        program = packages.debian("promtool") / "usr" / "bin" / "promtool"
    return program
