"""What the worker and the publisher share: their arguments, their log and the lab's commands."""

import json
import logging
import os
import sys
import time
import traceback
from importlib import import_module
from logging.handlers import RotatingFileHandler
from pathlib import Path

import attrs
import trio

from actors import LinkGaveUp
from tests.chaos.children import GAVE_UP
from tests.chaos.configurations import Configuration
from tests.chaos.journal import Journal

LOG_BYTES = 10_000_000


@attrs.frozen
class Route:
    """How one configuration's messages get from the publisher to the handler."""

    source: object
    """None for an app, whose `publisher` is its `Jobs`."""
    publisher: object
    key: str | None = None
    outbox: object = None
    relays: tuple = ()
    """Further subscriptions that each worker runs."""
    database: object = None
    """The `SqlBroker` of the handler's effects. By default, they go to the configuration's `side_file`."""


class Process:
    def __init__(self):
        """Read the JSON object that the lab passes as the only argument."""
        arguments = json.loads(sys.argv[1])
        self.name, self.seed, self.folder = arguments["name"], arguments["seed"], Path(arguments["folder"])
        self.server, self.journal = arguments["server"], Journal(self.folder, self.name)
        self.addresses = arguments["addresses"]
        transport = import_module(f"tests.chaos.app.{arguments['transport']}")
        configurations = [Configuration(**fields) for fields in arguments["configurations"]]
        self.routes = {each: transport.route(each, self.addresses[each.name], self.folder) for each in configurations}
        handler = RotatingFileHandler(self.folder / f"{self.name}.log", maxBytes=LOG_BYTES, backupCount=1)
        handler.addFilter(_stamp)
        logging.basicConfig(level=logging.INFO, format="%(clock).3f %(levelname)s %(message)s", handlers=[handler])

    def run(self, main):
        try:
            trio.run(self._run, main)
        except ExceptionGroup as group:
            if group.split(LinkGaveUp)[1] is not None:
                raise
            traceback.print_exc()
            sys.exit(GAVE_UP)

    async def _run(self, main):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_tasks)
            await main(self)
            nursery.cancel_scope.cancel()

    async def _report_tasks(self):
        while True:
            self.journal.write("tasks", count=_count_tasks(trio.lowlevel.current_root_task()))
            await trio.sleep(2)

    async def obey(self, target):
        """Call the methods of `target` that the lab names on standard input."""
        pending = b""
        async for data in trio.lowlevel.FdStream(os.dup(0)):
            *lines, pending = (pending + data).split(b"\n")
            for line in lines:
                method, arguments = json.loads(line)
                getattr(target, method)(**arguments)
        os._exit(1)  # the lab is gone


def _count_tasks(task):
    return 1 + sum(_count_tasks(child) for nursery in task.child_nurseries for child in nursery.child_tasks)


def _stamp(record):
    record.clock = time.monotonic()  # the journals' clock
    return True
