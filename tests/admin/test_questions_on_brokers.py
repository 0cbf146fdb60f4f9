"""On brokers too, the answer to a `dead` command's question covers no dead letter that arrived after it was asked."""

import os
import pty
import re
import subprocess
import sys
from functools import partial

import pytest
import trio

from tests.support.dead_letter_app import on
from tests.support.programs import ROOT

pytestmark = pytest.mark.servers

SHOP = """
from tests.support.dead_letter_app import queues, subscribe

[queue] = queues({url!r}, {queue!r})
app = subscribe(queue, {dead!r})
"""


@pytest.mark.costly
@on("amqp", "4.3-quorum", "4.3-classic", "artemis", "pubsub")
@pytest.mark.parametrize(("selection", "kept"), [("--all", []), ("--contains 1", [b"0", b"2"])])
async def test_a_deletion_covers_only_what_it_counted(site, tmp_path, selection, kept):
    (tmp_path / "shop.py").write_text(SHOP.format(url=site.url, queue=site.queue.name, dead=site.dead.name))
    await site.fill(3)
    keyboard, terminal = pty.openpty()
    arguments = [sys.executable, "-m", "actors.cli", "dead", "delete", "shop:app", "--idle", "1", *selection.split()]
    options = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(ROOT)}, "stdin": terminal}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}

    with os.fdopen(keyboard, "wb", 0) as keys, os.fdopen(terminal):  # noqa: ASYNC231 -- both are open already
        async with trio.open_nursery() as nursery:
            process = await nursery.start(partial(trio.run_process, arguments, **options, **pipes))
            screen = b""
            while b"[y/N]" not in screen:
                chunk = await process.stdout.receive_some()
                assert chunk, screen
                screen += chunk
            await site.broker.publisher(site.dead.name).publish(b"1 that came later")
            keys.write(b"y\n")

    count = 3 - len(kept)
    assert re.search(rb"Permanently delete .*\b%d\b" % count, screen), screen
    left = await site.letters(idle=1).list()
    assert sorted(each.body for each in left) == sorted([*kept, b"1 that came later"])
