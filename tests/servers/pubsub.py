"""Google's Pub/Sub emulator on loopback: the Google Cloud CLI's component, or the jar that `TEST_PUBSUB_JAR` names."""

import os
import shutil
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

from tests.servers import processes
from tests.servers.folders import temporary_folder
from tests.servers.packages import Unavailable


def _jar():
    if given := os.environ.get("TEST_PUBSUB_JAR"):
        return Path(given).resolve()
    folders = [Path(parent) / "google-cloud-sdk" for parent in ("/usr/lib", "/usr/share", "/opt", Path.home())]
    if program := shutil.which("gcloud"):
        folders.insert(0, Path(program).resolve().parents[1])
    for folder in folders:
        for jar in folder.glob("platform/pubsub-emulator/lib/*pubsub-emulator*.jar"):
            return jar
    raise Unavailable("no Pub/Sub emulator: run `gcloud components install pubsub-emulator`, or set TEST_PUBSUB_JAR")


@contextmanager
def running_emulator(port=None, *, java_options=()):
    """Run an emulator until the block exits, and yield its `host:port`. Raises `Unavailable`."""
    jar, java, port = _jar(), shutil.which("java"), port or processes.free_port()
    if java is None:
        raise Unavailable("the Pub/Sub emulator needs Java; on Debian: apt-get install default-jre-headless")
    command = [*processes.run_as("KILL"), java, "-Xmx1g", *java_options, "-jar", jar]
    command += ["--host=127.0.0.1", f"--port={port}"]
    with temporary_folder("pubsub") as folder:
        processes.give_to_server(folder)
        with processes.running(command, folder, lambda: urlopen(f"http://127.0.0.1:{port}/", timeout=2).close()):
            yield f"127.0.0.1:{port}"
