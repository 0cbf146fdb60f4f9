"""Passes a runtime's cancellation on to tasks outside its nursery."""

from collections.abc import Generator
from contextlib import contextmanager

import trio


class Cancellation:
    """Cancels blocks in any task of one `trio.run`. Unlike an event, it needs no further task to wait for it."""

    def __init__(self) -> None:
        self._is_set = False
        self._scopes: set[trio.CancelScope] = set()

    def set(self) -> None:
        """Cancel the current blocks, and all later ones."""
        self._is_set = True
        for scope in self._scopes:
            scope.cancel()

    @contextmanager
    def applied(self) -> Generator[None]:
        """Run a block in a cancel scope that `set` cancels."""
        with trio.CancelScope() as scope:
            if self._is_set:
                scope.cancel()
            self._scopes.add(scope)
            try:
                yield
            finally:
                self._scopes.remove(scope)
