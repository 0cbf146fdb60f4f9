"""Wait for a condition, with one generous limit for all tests.

A wait that succeeds costs nothing more for having a long limit. Give a shorter one only if it is a part of what the
test proves: that something happens before a lease, a poll interval or a timeout could have caused it.
"""

import inspect
import time

import attrs
import trio
import trio.testing

PATIENCE = 120
"""The real seconds after which a wait counts as a hang, even on a busy machine."""
UNTIL_FULL = 3600
"""A batch's `wait` that outlasts the test, so that the handler gets only full batches."""


@attrs.frozen
class Pace:
    """How long to wait on a clock and how often to check, in that clock's seconds."""

    limit: float
    longest_pause: float = 0.05
    shortest_pause: float = 0.005

    def pause(self, waited, last_check):
        """Return the time until the next check. It grows with the wait, and leaves others at least half of the CPU."""
        backoff = min(waited / 5, self.longest_pause)
        return max(self.shortest_pause, backoff, last_check)


_REAL_TIME = Pace(PATIENCE)
_AUTOJUMP = Pace(limit=30, longest_pause=0.01)  # a busy machine uses up no virtual time
_BLOCKING = Pace(PATIENCE, longest_pause=0.1, shortest_pause=0.02)  # these waits are mostly for other processes


def _current_pace():
    """Return the pace for trio's current clock. The suite's own clocks have theirs in the attribute `pace`."""
    clock = trio.lowlevel.current_clock()
    if isinstance(clock, trio.testing.MockClock):
        return _AUTOJUMP
    return getattr(clock, "pace", _REAL_TIME)


async def until(condition, within=None, *, explain=str):
    """Wait until a function, which may be async, returns a true value.

    Args:
        condition: The function. It takes no arguments.
        within: The limit, in seconds on trio's clock. In real time, the default is `PATIENCE`.
        explain: A function whose result is shown if the limit passes.

    Raises:
        AssertionError: The limit passed.
    """
    pace = _current_pace()
    if within is None:
        within = pace.limit
    began = trio.current_time()
    with trio.move_on_after(within):
        while True:
            check_began = trio.current_time()
            result = condition()
            if inspect.isawaitable(result):
                result = await result
            if result:
                return
            now = trio.current_time()
            await trio.sleep(pace.pause(now - began, now - check_began))
    raise AssertionError(f"The condition did not become true within {within} s. {explain()}")


def block_until(condition, process=None, *, within=PATIENCE, explain=str):
    """Block the thread until a function returns a true value. This is `until` for tests without trio.

    If a `subprocess.Popen` is to bring the condition about, pass it as `process`. The wait fails as soon as it ends.
    """
    began = time.monotonic()
    while True:
        check_began = time.monotonic()
        if condition():
            return
        if process is not None and process.poll() is not None:
            raise AssertionError(f"The process ended with status {process.returncode}. {explain()}")
        now = time.monotonic()
        if now - began >= within:
            raise AssertionError(f"The condition did not become true within {within} s. {explain()}")
        time.sleep(_BLOCKING.pause(now - began, now - check_began))
