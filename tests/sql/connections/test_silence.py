"""When a connection without a reply is closed, with the default timeouts."""

import math

import pytest

from links.sql.connections.watch import Wait, is_dead
from links.sql.model.probe import Activity

pytestmark = pytest.mark.sqlite  # it belongs to links.sql, and needs no server

SHARED, HANDLER, HEARTBEAT = (False, False), (False, True), (True, True)


@pytest.mark.parametrize(
    ("request_", "activity", "alone", "witnessed"),
    [
        (SHARED, Activity.WORKING, math.inf, math.inf),
        (SHARED, Activity.WAITING, math.inf, math.inf),
        (SHARED, Activity.IDLE, 2, 7),
        (SHARED, Activity.ELSEWHERE, 2, 2),
        (SHARED, Activity.UNKNOWN, 15, 30),
        (HANDLER, Activity.WORKING, math.inf, math.inf),
        (HANDLER, Activity.WAITING, math.inf, math.inf),
        (HANDLER, Activity.IDLE, 10, 15),
        (HANDLER, Activity.ELSEWHERE, 15, 600),
        (HANDLER, Activity.UNKNOWN, 15, 600),
        (HEARTBEAT, Activity.WAITING, 15, 15),
        (HEARTBEAT, Activity.IDLE, 10, 10),
        (HEARTBEAT, Activity.ELSEWHERE, 10, 10),
        (HEARTBEAT, Activity.UNKNOWN, 15, 15),
    ],
)
def test_seconds_until_a_request_of_50_kb_is_given_up(request_, activity, alone, witnessed):
    for has_witness, limit in ((False, alone), (True, witnessed)):
        dead = [is_dead(Wait(seconds, *request_, has_witness, 50_000), activity) for seconds in range(1000)]
        assert dead == [seconds >= limit for seconds in range(1000)]
