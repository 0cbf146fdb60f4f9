"""The upload service, as `examples/run uploads` starts it, over HTTP and in Chromium."""

import re
import signal
import socket
import sqlite3
import unicodedata
import uuid
from contextlib import closing, contextmanager

import httpx  # noqa: ASYNC127 -- the locked test client
import pytest

from tests.docs.processes import running
from tests.support.chromium import open_tab
from tests.support.programs import ROOT, python
from tests.support.waiting import PATIENCE, block_until, until

pytestmark = [pytest.mark.servers, pytest.mark.sqlite]

EXAMPLE = ROOT / "examples" / "uploads.py"
TEXT = "The café is open.\n“The café,” she said,\nis the best!\n"
COUNT = {
    "words": 11,
    "commonest": [["the", 3], ["café", 2], ["is", 2], ["open", 1], ["she", 1], ["said", 1], ["best", 1]],
}
MARKUP = "a<img src=x onerror=document.title=1>&amp;b"


class Service:
    def __init__(self, folder, process, client):
        self.folder = folder
        self.process = process
        self.client = client

    def upload(self, content, name="notes.txt"):
        return self.client.post("/uploads", params={"name": name}, content=content).raise_for_status().json()["ticket"]

    def status(self, ticket):
        return self.client.get(f"/uploads/{ticket}").raise_for_status().json()

    def ending(self, ticket):
        block_until(lambda: self.status(ticket)["state"] not in ("waiting", "running"), self.process)
        return self.status(ticket)

    def cancel(self, ticket):
        return self.client.post(f"/uploads/{ticket}/cancel").raise_for_status().json()["cancelled"]

    def files(self):
        return list((self.folder / "files").glob("*"))

    def wait_until_no_file_is_left(self):
        block_until(lambda: not self.files(), self.process)


@contextmanager
def serving(folder, seconds):
    with running(folder, EXAMPLE, "--port=0", f"--seconds={seconds}", f"--folder={folder}") as process:
        address = re.search(r"http://127\.0\.0\.1:\d+", process.stdout.readline())
        assert address, (folder / "log").read_text()
        limits = httpx.Limits(max_keepalive_connections=0)  # Hypercorn may close an idle one just as it is reused.
        with httpx.Client(base_url=address[0], timeout=PATIENCE, limits=limits, trust_env=False) as client:
            yield Service(folder, process, client)
    assert "Traceback" not in (folder / "log").read_text()


@pytest.fixture(scope="module")
def quick(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("uploads"), 0) as service:
        yield service


def test_a_text_has_one_count_however_it_is_saved_or_named(quick):
    files = {
        "notes.txt": TEXT.encode(),
        "../../with a BOM.txt": TEXT.encode("utf-8-sig"),
        "C:\\Users\\zoë\\CRLF #1 & 100%?.txt": TEXT.replace("\n", "\r\n").encode(),
        MARKUP: TEXT.replace("\n", "\r").encode(),
        "名" * 255: unicodedata.normalize("NFD", TEXT).encode(),
        "": TEXT.rstrip().encode(),
    }
    endings = [quick.ending(quick.upload(content, name)) for name, content in files.items()]
    assert [(each["name"], each["percent"], each["result"]) for each in endings] == [(n, 100, COUNT) for n in files]
    quick.wait_until_no_file_is_left()


@pytest.mark.long
def test_a_file_that_cannot_be_counted_fails_with_its_cause(quick):
    causes = {
        b"": "empty",
        b"\xef\xbb\xbf\r\n": "empty",
        ("first\r\n" + TEXT).encode("cp1252"): "Line 2 is not UTF-8",
        TEXT.encode("utf-16"): "Line 1 is not UTF-8",
        "plain words".encode("utf-16-le"): "UTF-16",
    }
    for content, cause in causes.items():
        status = quick.ending(quick.upload(content))
        assert (status["state"], cause in status["reason"]) == ("failed", True), status
    quick.wait_until_no_file_is_left()


@pytest.mark.long
def test_the_largest_file_is_counted_and_a_larger_one_is_refused(quick):
    assert quick.ending(quick.upload(b"a" * 10**7))["result"]["words"] == 1
    assert quick.client.post("/uploads?name=a", content=b"a" * (10**7 + 1)).status_code == 413
    quick.wait_until_no_file_is_left()


@pytest.mark.long
def test_an_upload_that_breaks_off_leaves_no_file(quick):
    quick.wait_until_no_file_is_left()
    with socket.create_connection(("127.0.0.1", quick.client.base_url.port)) as connection:
        connection.sendall(b"POST /uploads?name=a HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 99\r\n\r\nthe start")
        block_until(quick.files, quick.process)
    quick.wait_until_no_file_is_left()


@pytest.mark.long
def test_a_wrong_ticket_is_not_found(quick):
    for ticket in ("nonsense", uuid.uuid4()):
        assert quick.client.get(f"/uploads/{ticket}").status_code == 404
        assert quick.client.post(f"/uploads/{ticket}/cancel").status_code == 404


def test_a_taken_port_is_named(quick, tmp_path):
    result = python(tmp_path, EXAMPLE, f"--port={quick.client.base_url.port}", f"--folder={tmp_path}")
    assert (result.returncode, "another --port" in result.stderr) == (2, True)


@pytest.mark.long
def test_cancelled_counts_leave_no_file_and_the_others_survive_a_restart(tmp_path):
    with serving(tmp_path, 60) as service:
        first, *others, waiting = (service.upload(TEXT) for _ in range(12))
        block_until(lambda: service.status(first)["percent"], service.process)
        assert service.status(waiting)["state"] == "waiting"
        assert [service.cancel(waiting), service.cancel(first)] == [True, True]
        block_until(lambda: len(service.files()) == len(others), service.process)
        service.process.send_signal(signal.SIGINT)
        assert service.process.wait(PATIENCE) == 0

    with closing(sqlite3.connect(tmp_path / "uploads.db")) as connection, connection:
        connection.execute("UPDATE done_count_words SET ended_at = ended_at - 86400 WHERE ticket = ?", [first])
    with serving(tmp_path, 0) as service:
        assert [service.ending(each)["result"] for each in others] == [COUNT] * len(others)
        assert service.cancel(others[0]) is False
        assert service.status(waiting)["state"] == "cancelled"
        block_until(lambda: service.client.get(f"/uploads/{first}").status_code == 404, service.process)
        service.wait_until_no_file_is_left()


@pytest.mark.long
async def test_the_page_in_chromium(tmp_path):
    """This leaves a wide and a narrow screenshot of each state in `tmp_path`."""

    async def choose(name, content):
        (tmp_path / name).write_bytes(content)
        await tab.choose_file("#file", tmp_path / name)

    async def check(state, pattern, *, controls):
        await tab.until(f"/{pattern}/.test(document.querySelector('#state').innerText)")
        shown = "[...document.querySelectorAll('button, progress, table')].filter(e => e.checkVisibility())"
        assert await tab.evaluate(f"{shown}.map(e => e.id)") == controls
        for width in (1280, 320):
            await tab.resize(width, 800)
            assert await tab.evaluate("document.documentElement.scrollWidth <= innerWidth")
            await tab.screenshot(tmp_path / f"{state}-{width}.png")

    async with open_tab(tmp_path) as tab:
        with serving(tmp_path, 60) as service:
            await tab.open(str(service.client.base_url))
            await choose("minutes.txt", TEXT.encode())
            await tab.until("document.body.innerText.includes('Counting')")
            await tab.open(await tab.evaluate("location.href"))
            await check("running", "Counting: [1-9]", controls=["progress", "cancel"])
            await tab.click("#cancel")
            await check("cancelled", "Cancelled at [1-9]", controls=[])
            await until(lambda: not service.files())

        with serving(tmp_path, 0) as service:
            await tab.open(f"{service.client.base_url}#nonsense")
            await check("unknown", "no such upload", controls=[])
            word = MARKUP.replace(" ", "/")
            await choose(MARKUP, f"{TEXT} {word} {'long' * 20}".encode())
            await check("finished", "Words: 13", controls=["result"])
            text = await tab.evaluate("document.body.innerText")
            assert (MARKUP in text, word in text, await tab.evaluate("document.images.length")) == (True, True, 0)

            await choose("from Windows.txt", TEXT.encode("cp1252"))
            await check("failed", "Line 1 is not UTF-8", controls=[])
            await choose("large.txt", b"a " * 10**7)
            await check("refused", "larger than 10 MB", controls=[])
        assert tab.errors == []
