"""Render a page on loopback in headless Chromium."""

import os
import shutil

import trio

from tests.servers.packages import debian, library_path
from tests.support.availability import skip_if_unavailable
from tests.support.waiting import PATIENCE

FLAGS = (
    "--headless",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


def find_chromium(folder):
    """Return a command and its extra environment. Unpack Debian's package if there is no Chromium on PATH."""
    if program := shutil.which("chromium"):
        return program, {}
    with skip_if_unavailable("Chromium"):
        root = debian("chromium", "chromium-common", "fonts-dejavu-core")
    fonts = folder / "fonts.conf"
    fonts.write_text(f"<fontconfig><dir>{root}/usr/share/fonts</dir><cachedir>{folder}</cachedir></fontconfig>")
    libraries = [*library_path(root).values(), *map(str, root.glob("usr/lib/*/pulseaudio"))]
    return root / "usr/lib/chromium/chromium", {"LD_LIBRARY_PATH": ":".join(libraries), "FONTCONFIG_FILE": str(fonts)}


async def render(url, folder, *flags):
    """Return the page's DOM and the lines of its console."""
    program, environment = await trio.to_thread.run_sync(find_chromium, folder)
    command = [program, *FLAGS, *flags, f"--user-data-dir={folder}/profile", "--enable-logging=stderr", "--dump-dom"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")
    with trio.fail_after(PATIENCE):
        result = await trio.run_process(
            [*command, url], env=os.environ | environment, capture_stdout=True, capture_stderr=True, check=False
        )
    assert result.returncode == 0, result.stderr
    return result.stdout.decode(), [line for line in result.stderr.decode().splitlines() if ":CONSOLE" in line]
