"""One short history with real processes and a real server."""

import pytest

from tests.chaos.backends.choose import open_backend
from tests.chaos.checker import check
from tests.chaos.configurations import of_server
from tests.chaos.faults import FAULTS, Fault
from tests.chaos.lab import open_lab
from tests.chaos.messages import PLAIN

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow, pytest.mark.long]

TIMELY = ("time to recover", "no early retry")
"""The checks that a busy machine can fail."""


def sabotage(lab):
    """Delete a waiting row, and repeat the effect of another."""
    lab.inject()
    lab.publish("use", kinds=[PLAIN])
    execute = lab.backend.execute
    for worker in "ab":
        lab.children[worker].tell("pause")

    def deleted():
        waiting = "SELECT id FROM lease_tx WHERE attempt = 1 AND due < now() - interval '1 s' LIMIT 1"
        return execute(f"DELETE FROM lease_tx WHERE id IN ({waiting}) RETURNING id")  # noqa: S608

    assert lab.wait(120, deleted)
    for worker in "ab":
        lab.children[worker].tell("resume")
    ours = [each.message for each in lab.history.published("lease-tx", "sabotage")]

    def repeated():
        done = f"SELECT message FROM lease_tx_effects WHERE message = ANY(ARRAY{ours}) LIMIT 1"  # noqa: S608
        return execute(f"INSERT INTO lease_tx_effects (message) {done} RETURNING id")

    assert lab.wait(120, repeated)


def test_a_kill_loses_nothing_but_sabotage_is_found(tmp_path):
    known = of_server("postgres")
    configurations = {name: known[name] for name in ("lease-tx", "row-lock-tx", "inbox-pool", "breaker-batch")}
    with open_backend("postgres", configurations, tmp_path) as backend, open_lab(backend, tmp_path, seed=1) as lab:
        lab.play(FAULTS["kill-before-settlement"])
        lab.play(Fault("sabotage", sabotage))
        history = lab.finish()

    cells = check(history)
    assert all(cell.messages for cell in cells)
    missed = {(cell.fault, cell.configuration, m.check) for cell in cells for m in cell.misses if m.check not in TIMELY}
    assert missed == {("sabotage", "lease-tx", "nothing lost"), ("sabotage", "lease-tx", "effects once")}, cells
