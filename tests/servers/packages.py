"""Unpack conda-forge and Debian packages into a cache. Nothing needs root or changes the system's packages."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"


class Unavailable(Exception):
    """A server cannot be installed on this machine. The message says why."""


def cache_folder():
    """Return the cache. Root's is outside its home directory, because its servers run as `nobody`."""
    if given := os.environ.get("SETTLEMENT_CACHE"):
        return Path(given)
    base = "/var/cache" if os.getuid() == 0 else os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "trio-settlement"


@contextmanager
def locked(path):
    """Hold an exclusive lock on a file."""
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield file


def cached(name, build):
    """Return a folder in the cache. Call `build(folder)` to create it, unless an earlier call has completed."""
    cache = cache_folder()
    cache.mkdir(parents=True, exist_ok=True)
    folder, complete = cache / name, cache / f"{name}.complete"
    with locked(cache / f"{name}.lock"):
        if not (complete.exists() and folder.exists()):
            complete.unlink(missing_ok=True)
            shutil.rmtree(folder, ignore_errors=True)
            build(folder)
            complete.touch()
    return folder


def digest(*texts):
    """Return a short hash of a build's inputs, for the name of its folder in the cache."""
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:12]


def run(command, cwd=None, env=None):
    """Run a build tool at low priority. Raises `Unavailable` if it fails."""
    _run(["nice", *command], cwd, env)


def conda(package, version):
    """Return the prefix of an environment with a conda-forge package."""

    def build(prefix):
        client = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
        if client is None:
            raise Unavailable(f"{package} {version} comes from conda-forge: install micromamba, mamba or conda")
        channel = ["--override-channels", "-c", "conda-forge"]
        with locked(cache_folder() / "conda.lock"):
            _run([client, "create", "-qy", "-p", prefix, *channel, f"{package}={version}"])

    return cached(f"conda-{package}-{version}", build)


def debian(*packages, suite=None):
    """Return a folder with the files of Debian packages.

    Without `suite`, they come from this system's release, together with the dependencies that it lacks. With one, they
    come from that suite of the same archive, without dependencies.
    """

    def build(root):
        if shutil.which("apt-get") is None:
            raise Unavailable(f"{packages[0]} is not installed, and there is no apt-get to download it")
        with tempfile.TemporaryDirectory(dir=root.parent) as name:
            for archive in _download(Path(name), packages, suite):
                _run(["dpkg-deb", "-x", archive, root])

    return cached(f"{suite or 'debian'}-{packages[0]}", build)


def library_path(root):
    """Return the environment in which programs unpacked by `debian` find their libraries."""
    folders = [*root.glob("usr/lib/*-linux-*"), *root.glob("lib/*-linux-*")]
    return {"LD_LIBRARY_PATH": ":".join(map(str, folders))} if folders else {}


def _download(folder, packages, suite):
    archives = folder / "archives"
    for each in (folder / "lists", archives):
        (each / "partial").mkdir(parents=True)
    apt = ["apt-get", "-qq", f"-oDir::State::lists={folder}/lists", f"-oDir::Cache={folder}", "-oDebug::NoLocking=1"]
    apt += [f"-oDir::Cache::archives={archives}", "-oAPT::Sandbox::User=root", "-oAcquire::Retries=3"]
    _run([*apt, "update"])
    if suite is None:
        _run([*apt, "install", "--download-only", "--reinstall", "--no-install-recommends", *packages])
    else:
        query = ["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages", "Origin: Debian", "Label: Debian"]
        mirrors = Counter(_run([*apt, *query]).split())
        if not mirrors:
            raise Unavailable(f"{packages[0]} comes from Debian {suite}, and apt knows no Debian archive")
        (folder / "sources.list").write_text(f"deb {mirrors.most_common(1)[0][0]} {suite} main\n")
        apt += [f"-oDir::Etc::SourceList={folder}/sources.list", "-oDir::Etc::SourceParts=-"]
        _run([*apt, "update"])
        _run([*apt, "download", *(f"{package}/{suite}" for package in packages)], cwd=archives)
    return sorted(archives.glob("*.deb"))


def _run(command, cwd=None, env=None):
    try:
        return subprocess.run(
            command, cwd=cwd, env=env, check=True, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=900
        ).stdout
    except (subprocess.SubprocessError, OSError) as error:
        tool = Path(command[1] if command[0] == "nice" else command[0]).name
        output = " ".join(str(getattr(error, stream, None) or "") for stream in ("stdout", "stderr"))
        detail = " ".join(output.split())[-1500:] or error
        raise Unavailable(f"{tool} failed on {command[-1]}: {detail}") from None
