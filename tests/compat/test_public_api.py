"""Today's public API still offers what each recorded release offered."""

import importlib
import json
from pathlib import Path
from types import ModuleType

import pytest

from tests.compat.public_api import MODULES, breaks, describe

RELEASES = {path.stem: json.loads(path.read_text()) for path in (Path(__file__).parent / "api").glob("*.json")}
EXTRAS = {"links.amqp": "proton", "links.pubsub": "grpc", "links.pubsub.embedded": "grpc"}

# None polls at least every second, and uses notifications only where that refuses no program and warns of nothing.
_PICKUP = {
    "links.sql.SqlBroker: default of poll_interval changed from 1.0 to None",
    "links.sql.SqlBroker: default of listen_notify changed from False to None",
}
ACCEPTED = {
    "e3fbd54": _PICKUP,
    "bb138da": {
        *(line for line in _PICKUP if "poll_interval" in line),
        # None means Lease() for every table that this release accepted.
        "links.sql.SqlBroker.queue: default of claim changed from Lease() to None",
        # None means Drop(), except that a declared dead letter keeps the message. 3d93e6e released that default.
        "settlement.Policy: default of on_undecodable changed from Drop() to None",
        "settlement.policy.Policy: default of on_undecodable changed from Drop() to None",
        # As for 3d93e6e below.
        "links.amqp.AmqpBroker: default of durable changed from False to None",
        # Wiring between a broker and the objects that it creates, documented as such.
        "links.amqp.AmqpBroker.turns: removed",
        "links.sql.SqlBroker.attached: removed",
        # Both forms work; see test_old_constructors.py.
        "links.sql.SqlPublisher: parameter broker removed or moved",
        "links.sql.SqlPublisher: new required parameter database",
        "links.sql.SqlQueue: parameter broker removed or moved",
        "links.sql.SqlQueue: new required parameter database",
    },
    # None means False for a table, which is all that this release accepted.
    "7aeceff": {f"links.sql.{name}: default of notify changed from False to None" for name in ("insert", "replace")},
    "3d93e6e": {
        *_PICKUP,
        # None adapts the prefetch to the handlers, up to 1000. A fixed 1000 dead-lettered healthy messages.
        "links.pubsub.PubSubBroker.subscription: default of max_outstanding changed from 1000 to None",
        "links.pubsub.PubSubSource: default of max_outstanding changed from 1000 to None",
        # None publishes as False did, except that a message which replaces a removed one is durable.
        "links.amqp.AmqpBroker: default of durable changed from False to None",
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("module", MODULES)
def test_nothing_released_is_lost(module: str) -> None:
    if module in EXTRAS:
        pytest.importorskip(EXTRAS[module])
    current = describe(importlib.import_module(module))

    for release in sorted({*RELEASES, *ACCEPTED}):
        released = RELEASES[release].get(module, {})
        accepted = {line for line in ACCEPTED.get(release, ()) if line.partition(":")[0] in released}
        assert set(breaks(released, current)) == accepted, release


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("def f(a): ...", "def f(a, b=1, *c, d=2, **e): ...", None),
        ("def f(a, /, *, b): ...", "def f(z, b=1): ...", None),
        ("def f(): ...", "def g(): ...", "f: removed"),
        ("def f(): ...", "async def f(): ...", "async changed"),
        ("def f() -> 'Coroutine[Any, Any, int]': ...", "async def f(): ...", None),
        ("def f() -> 'Coroutine[Any, Any, int]': ...", "def f() -> int: ...", "async changed"),
        ("async def f(): ...", "def f() -> 'Coroutine[Any, Any, int]': ...", "async changed"),
        ("def f(a): ...", "def f(b): ...", "parameter a removed"),
        ("def f(a, b): ...", "def f(b, a): ...", "parameter a removed or moved"),
        ("def f(a): ...", "def f(*, a): ...", "parameter a removed or moved"),
        ("def f(a=1): ...", "def f(a=2): ...", "from 1 to 2"),
        ("def f(a=1): ...", "def f(a): ...", "from 1 to required"),
        ("def f(): ...", "def f(*, a): ...", "new required parameter a"),
        ("class C: a = 1", "class C: ...", "C.a: removed"),
        ("class C:\n def f(self): ...", "class C: f = 1", "no longer has"),
        ("class C(enum.Enum): A = 1", "class C(enum.Enum): A = 2", "C.A: value changed"),
        ("class C(KeyError): ...", "class C(Exception): ...", "no longer a KeyError"),
        ("class C: ...", "class C(abc.ABC): f = abc.abstractmethod(lambda self: 1)", "f became abstract"),
    ],
)
def test_the_comparison_finds_each_kind_of_break(old: str, new: str, expected: str | None) -> None:
    def described(source: str) -> dict[str, dict[str, object]]:
        module = ModuleType("settlement")
        exec(f"import abc, enum\n{source}", vars(module))  # noqa: S102 -- the texts above
        return describe(module)

    found = "\n".join(breaks(described(old), described(new)))
    assert expected in found if expected else not found
