"""An interpreter that has `sys.monitoring`, for tests with crash points. The other tests may run on Python 3.11."""

import os
import subprocess
import sys
from typing import NamedTuple
from xml.etree import ElementTree as ET

from uv import find_uv_bin

from tests.servers import packages
from tests.support.availability import skip_if_unavailable
from tests.support.programs import ROOT

DEFAULT_VERSION = "3.13"
PLUGINS = ("-p", "pytest_trio.plugin", "-p", "pytest_asyncio.plugin")


def crash_python(version=DEFAULT_VERSION):
    """Return the path of a Python with the packages of `locks/crash.txt`. The first call installs it into the cache."""
    lock = ROOT / "locks" / "crash.txt"

    def build(folder):
        python = sys.executable
        if version != f"{sys.version_info.major}.{sys.version_info.minor}":
            python = packages.conda("python", version) / "bin" / "python"
        packages.run([find_uv_bin(), "venv", "--python", python, folder])
        install = ["pip", "install", "--python", folder / "bin" / "python", "--link-mode=copy", "--compile-bytecode"]
        packages.run([find_uv_bin(), *install, "--require-hashes", "--no-deps", "-r", lock])

    with skip_if_unavailable(f"Python {version}"):
        return packages.cached(f"crash-{version}-{packages.digest(lock.read_text())}", build) / "bin" / "python"


class Result(NamedTuple):
    """How a test has ended in a child process, and what pytest has shown for it."""

    outcome: str
    text: str


def run_pytest(python, folder, *arguments, launcher=()):
    """Run the tests of a folder against this checkout, and return their results by name."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_ADDOPTS"}
    environment |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    report = folder / "report.xml"
    options = [
        *PLUGINS,
        "--tb=short",
        f"--junit-xml={report}",
        "-ojunit_logging=system-err",
        f"--basetemp={folder}/scratch",
    ]
    command = [python, *launcher, "-m", "pytest", *options, *arguments]
    done = subprocess.run(
        command, cwd=folder, env=environment, check=False, capture_output=True, text=True, timeout=800
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr

    results = {}
    for case in ET.parse(report).iter("testcase"):  # noqa: S314 -- our own child has written it
        problems = [each.tag for each in case if each.tag in ("failure", "error", "skipped")]
        results[case.get("name")] = Result(problems[0] if problems else "passed", "".join(case.itertext()))
    assert (done.returncode == 0) == all(each.outcome == "passed" for each in results.values()), done.stdout
    return results
