"""Released names keep working after their renames."""

import importlib
import math

import attrs
import pytest
import trio

from actors import Runtime, Statistics, Subscription, connected, open_runtime
from docs import old_names
from links.memory import MemoryBroker
from settlement import Ledger, Letter, Policy
from settlement.policy import Turn
from tests.compat.public_api import MODULES, _exports

RENAMED = {
    "actors.events": "Booked=Recorded Broke=Disconnected DrainBegan=DrainStarted HandlerErred=HandlerRaised "
    "Noticed=NoticeIssued Tell=EventDispatcher",
    "actors.testing": "a_delivery=make_delivery",
    "links.abc": "Order=Settlement Presence=ConnectionState Settles=SettlementMode beside=in_background",
    "links.amqp.embedded.exchange": "SaidByClient=ClientDisposition",
    "links.errors": "CallBroken=OperationFailed LetGo=AlreadySettled TransactionHeld=TransactionUsageError",
    "links.memory": "Fates=FinalStates Said=Settled Unsaid=SettlementFailed",
    "links.pubsub.embedded": "Weather=Faults",
    "links.testing": "Caps=RetryLimitSupport Trial=CheckContext life=lifecycle trial=runner",
    "settlement": "Letter=OutgoingMessage Line=FinalStatus",
    "settlement.amqp": "Verb=SettlementAction",
    "settlement.delivery": "Letter=OutgoingMessage",
    "settlement.ledger": "Line=FinalStatus",
    "settlement.memory": "Verb=SettlementAction",
    "settlement.plans": "Unsaid=Unsayable",
    "settlement.policy": "Turn=RetryDecision",
    "settlement.pubsub": "Verb=SettlementAction",
    "settlement.sql": "Claim=ClaimStrategy ClaimForm=ClaimStrategy Verb=SettlementAction",
}
"""The API reference finds these in the code. They are repeated here so that removing one fails a test."""
ALIASES = [(module, *pair.split("=")) for module, pairs in RENAMED.items() for pair in pairs.split()]
MEMBERS = (
    "beside=:parent= can:capabilities check_home:check_same_run dice:fault_rng dice=:rng= goodbye=:close_timeout= "
    "in_hand:in_flight in_hand=:in_flight= is_place_of:overlaps letter=:message= letters:queue_table "
    "letters:send_queue letters=:messages= life:connection lives:connection_count orders=:settlements= presence:state "
    "room=:limit= said:dispositions say:settle says:description says=:description= stream_life:stream_lifetime "
    "trial=:context= turn:retry_decision undo:settlement_deferred weather:faults"
)


async def ack(delivery): ...


@pytest.mark.slow
def test_the_reference_lists_every_earlier_name():
    wrapper = ("settlement.delivery", "check_letter", "check_message")
    assert sorted(old_names.in_modules()) == sorted([*ALIASES, wrapper])


def test_the_reference_lists_every_earlier_member_and_keyword():
    pytest.importorskip("proton")
    pytest.importorskip("grpc")
    modules = map(importlib.import_module, MODULES)
    public = [getattr(module, name) for module in modules for name in _exports(module)]
    assert {f"{old}:{new}" for _, old, new in old_names.in_members(public)} == set(MEMBERS.split())


@pytest.mark.parametrize(("module", "old", "new"), ALIASES)
def test_an_earlier_name_is_the_same_object(module, old, new):
    if module.startswith("links.amqp"):
        pytest.importorskip("proton")
    names = vars(importlib.import_module(module))
    assert names[old] is names[new]


async def test_earlier_keywords_take_effect(autojump_clock):
    broker = MemoryBroker()
    broker.slow_settlements("q", math.inf)
    async with connected(broker, goodbye=1), open_runtime(Subscription(broker.queue("q"), ack), grace=0, goodbye=60):
        await broker.publisher("q").send(letter=Letter(b"job"))
        await trio.sleep(1)
    assert trio.current_time() == 61


def test_a_keyword_and_its_alias_exclude_each_other():
    with pytest.raises(TypeError, match="both close_timeout= and its alias goodbye="):
        Runtime(Subscription(MemoryBroker().queue("q"), ack), goodbye=1, close_timeout=2)


@pytest.mark.parametrize("keyword", ["in_hand", "in_flight"])
@pytest.mark.parametrize("value", [Ledger(), Statistics(True, (), 0, 0, 0)], ids=["ledger", "statistics"])
def test_the_in_flight_count_has_both_names(value, keyword):
    changed = attrs.evolve(value, **{keyword: 3})
    assert changed.in_hand == changed.in_flight == attrs.asdict(changed)["in_hand"] == 3
    assert "in_flight=3" in repr(changed)


def test_an_override_under_the_earlier_name_is_called():
    class Unlimited(Policy):
        def turn(self, _attempt):
            return Turn.BACK

    assert Unlimited(max_attempts=1).retry_decision(1) is Turn.BACK
