"""`tests/run` and `tests/lint`, in a checkout where every tool is a stub that records its arguments."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.servers


class Checkout:
    def __init__(self, folder):
        self.folder = folder
        for each in ("docs", "locks", "tests", ".venv/tests/bin"):
            (folder / each).mkdir(parents=True)
        (folder / "locks/venv.sh").write_text("make_venv() { :; }\nvenv_extra() { :; }\nvenv_beside() { :; }\n")
        (folder / "a.py").write_text("async def a")
        for script in ("run", "lint"):
            shutil.copy(Path(__file__).with_name(script), folder / "tests")
        for name in ("python", "ruff", "flake8", "mypy", "pyright", "lint-imports", "docs"):
            self.stub(name)
        (folder / "docs/run").symlink_to(folder / ".venv/tests/bin/docs")

    def stub(self, name, body=""):
        script = self.folder / ".venv/tests/bin" / name
        script.write_text(f'#!/bin/sh\necho "{name} $*" >>calls\n{body}\n')
        script.chmod(0o755)

    def run(self, *arguments, **variables):
        (self.folder / "calls").write_text("")
        environment = {"PATH": os.defpath, "HOME": str(self.folder), **variables}
        command = [self.folder / "tests/run", *arguments]
        return subprocess.run(command, env=environment, check=False, capture_output=True, text=True, timeout=120)

    def arguments_of(self, command):
        calls = (self.folder / "calls").read_text().splitlines()
        return [word for call in calls if call.startswith(command) for word in call.removeprefix(command).split()]


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


@pytest.mark.parametrize(
    ("arguments", "variables", "servers"),
    [
        (["--fast"], {}, []),
        (["--only", "memory"], {}, []),
        (["--only", "amqp"], {}, ["rabbitmq-4.3", "artemis"]),
        (["--only", "amqp"], {"TEST_AMQP_URL": "amqp://localhost"}, ["artemis"]),
    ],
)
def test_only_the_needed_servers_are_installed(checkout, arguments, variables, servers):
    assert checkout.run(*arguments, **variables).returncode == 0
    assert checkout.arguments_of("python -m tests.servers install") == servers


def test_rabbitmq_4_2_replaces_an_unavailable_4_3(checkout):
    checkout.stub("python", 'echo "$4 is unavailable"; [ "$2" != pytest ] || [ "$TEST_RABBITMQ_VERSION" = 4.2 ]')
    assert checkout.run("--only", "amqp").returncode == 0
    assert checkout.arguments_of("python -m tests.servers install") == ["rabbitmq-4.3", "artemis", "rabbitmq-4.2"]


@pytest.mark.parametrize(("tool", "culprit"), [("python", "pytest"), ("mypy", "the linters"), ("docs", "the linters")])
def test_a_failing_tool_fails_the_run(checkout, tool, culprit):
    checkout.stub(tool, '[ "$2" = tests.servers ] || { echo some details; exit 1; }')
    done = checkout.run()
    assert done.returncode == 1
    assert "some details" in done.stdout
    assert done.stdout.endswith(f": {culprit};\n")


def test_a_fast_run_does_not_build_the_docs(checkout):
    checkout.stub("docs", "exit 1")
    assert checkout.run("--fast").returncode == 0


def test_flake8_skips_only_files_that_passed_under_the_same_rules(checkout):
    checkout.stub("flake8", 'shift 2; ! grep -q bad "$@"')

    def checked(text, rules=""):
        (checkout.folder / "b.py").write_text(f"async def {text}")
        (checkout.folder / ".flake8").write_text(rules)
        return checkout.run().returncode, checkout.arguments_of("flake8 --select ASYNC")

    assert checked("good") == (0, ["./a.py", "./b.py"])
    assert checked("good") == (0, [])
    assert checked("bad") == (1, ["./b.py"])
    assert checked("bad") == (1, ["./b.py"])
    assert checked("good", "other rules") == (0, ["./a.py", "./b.py"])
