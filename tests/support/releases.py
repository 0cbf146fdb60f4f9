"""Earlier releases of the library, from the git history."""

import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.servers import packages
from tests.support.availability import OPTIONAL
from tests.support.programs import ROOT

PREVIOUS_RELEASE = "08c765e2"
"""Version 0.5.0, from which a rolling upgrade must work."""


def unpack(release: str) -> Path:
    """Return a folder with the packages of a commit, or skip the test if the history lacks that commit.

    The folder is in the cache, so that all workers and runs share its bytecode.
    """
    run = partial(subprocess.run, cwd=ROOT, stdout=subprocess.PIPE, timeout=60, check=True)
    if not shutil.which("git") or run(["git", "cat-file", "-e", f"{release}^{{commit}}"], check=False).returncode:
        pytest.skip(f"{OPTIONAL}this test needs commit {release}, which is not in this checkout's history")

    def extract(folder: Path) -> None:
        folder.mkdir()
        run(["tar", "-x", "-C", folder], input=run(["git", "archive", release, "actors", "links", "settlement"]).stdout)

    return packages.cached(f"release-{release}", extract)
