"""Run a recipe of the manual in two workers, of which one is killed."""

import signal
from contextlib import ExitStack, contextmanager

import pytest

from tests.docs.processes import running
from tests.support.waiting import block_until

DIE_ONCE = """
import os, signal

async def die_once(call_next, delivery):
    outcome = await call_next(delivery)
    if {condition}:
        try:
            os.mkdir("crashed")
        except FileExistsError:
            return outcome
        os.kill(os.getpid(), signal.SIGKILL)
    return outcome

"""


def edited(code, old, new):
    assert code.count(old) == 1
    return code.replace(old, new)


def in_either_transaction(recipe):
    """Give a test the recipe as `code`, and under `--long` also a variant that commits before the acknowledgement.

    That is when a `def` or asyncio handler commits.
    """
    variant = edited(recipe, "transaction(delivery)", "app.broker.transaction()")
    cases = [pytest.param(recipe, id="recipe"), pytest.param(variant, id="own-transaction", marks=pytest.mark.long)]
    return pytest.mark.parametrize("code", cases)


def crashing(code, condition="True"):
    """Make one worker die after the program's handler has returned, and before the acknowledgement.

    That happens for the first `delivery` of which the expression `condition` is true.
    """
    before, handler = code.split("@app.handle(")
    handler = handler.replace(")\n", ", middleware=[die_once])\n", 1)
    return f"{DIE_ONCE.format(condition=condition)}{before}@app.handle({handler}"


@contextmanager
def two_workers(folder, code):
    """Yield two processes that run the program's `app`. They write to the files `log-1` and `log-2`."""
    (folder / "worker.py").write_text(code)
    with ExitStack() as stack:
        arguments = ("-m", "actors.cli", "run", "worker:app")
        yield [stack.enter_context(running(folder, *arguments, log=f"log-{number}")) for number in (1, 2)]


def wait_for_the_crash(workers):
    """Wait until one of two workers has been killed, and return the other."""
    block_until(lambda: any(each.poll() is not None for each in workers))
    dead, survivor = sorted(workers, key=lambda each: each.returncode is None)
    assert dead.returncode == -signal.SIGKILL
    return survivor


def statement_runner(connection):
    """Return a function that runs a statement on a psycopg connection, and returns any rows."""

    def run(statement, *values):
        cursor = connection.execute(statement, values)
        return cursor.fetchall() if cursor.description else None

    return run
