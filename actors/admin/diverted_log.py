"""Takes the library's warnings from its logger, whatever the application's logging configuration."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager

from links.abc import log

_receivers: list[Callable[[str], object]] = []


@contextmanager
def diverted_warnings(receive: Callable[[str], object]) -> Generator[None, None, None]:
    """Pass the text of each warning or error to `receive` during the block, instead of logging it.

    A filter or handler would see nothing that a level, an earlier filter, `dictConfig` or `logging.disable` suppresses.
    This therefore overrides the two methods of the logger that apply those settings, and changes none of them.
    """
    _receivers.append(receive)
    vars(log).update(isEnabledFor=_is_enabled_for, handle=_handle)
    try:
        yield
    finally:
        _receivers.remove(receive)
        if not _receivers:
            del vars(log)["isEnabledFor"], vars(log)["handle"]


def _is_enabled_for(level: int) -> bool:
    return level >= logging.WARNING or type(log).isEnabledFor(log, level)


def _handle(record: logging.LogRecord) -> None:
    if record.levelno < logging.WARNING:
        type(log).handle(log, record)
        return
    for receive in _receivers:
        receive(record.getMessage())
