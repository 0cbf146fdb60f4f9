"""Warnings about settings that can lose or multiply messages. test_broker_j.py shows the faults on the real broker."""

import pytest

from actors import Subscription, open_runtime
from links.amqp import AmqpBroker
from links.amqp.consuming.advice import broker_j_warnings
from links.amqp.embedded.broker import EmbeddedBroker
from settlement import Copies, Drop, Hold, Policy

pytestmark = pytest.mark.amqp


async def accept(_):
    pass


@pytest.mark.parametrize(
    ("policy", "delays", "warning"),
    [
        (Policy(dead_letter="dead"), Copies(), "multiplies the message"),
        (Policy(max_attempts=3, dead_letter=Drop()), Hold(5), "reaches max_attempts=3"),
        (Policy(dead_letter="dead", on_error=Drop()), None, "counted as dropped"),
    ],
)
def test_each_setting_that_fails_on_broker_j_has_one_warning(policy, delays, warning):
    (found,) = broker_j_warnings(policy, delays)
    assert warning in found


@pytest.mark.parametrize("policy", [Policy(dead_letter="dead", max_attempts=3), Policy()])
def test_the_advice_for_broker_j_ends_its_warnings(policy):
    assert [*broker_j_warnings(policy, Hold(5))] == []


@pytest.mark.parametrize("kind", ["topic", "queue"])
@pytest.mark.parametrize("delays", [None, Copies()], ids=str)
async def test_a_retry_limit_is_warned_of_only_on_a_topic_with_explicit_delays(kind, delays, caplog):
    async with EmbeddedBroker().serve() as url:
        source = getattr(AmqpBroker(url), kind)("news", delays=delays)
        async with open_runtime(Subscription(source, accept, policy=Policy(max_attempts=3, dead_letter=Drop()))):
            pass
    assert ("every subscriber receives them" in caplog.text) == (kind == "topic" and delays is not None)
