"""Divides a `Limit` without keys among the jobs and processes that want it.

Each job in each process is a *holder*. It has a *share*: a number of slots, which it keeps between handler calls, and
now and then a *run* of turns, in which it may start messages at the limit's rate. A process that has work calls `renew`
every `TICK` or two, on the limit's stored `State`, and stores the result unless another process was quicker.

Slots and messages are divided evenly, as far as they are wanted. A holder gets a slot only after its previous holder
has reported that it no longer uses it. So no answer needs to arrive for the limit to hold.

For example, A has all 10 slots of a limit when B asks for 8:

1. B is due 5, but none is free. It gets none, and its wish is stored.
2. A is told to use only 5. It still holds 10, because it may have started calls while it waited for this answer.
3. A reports that only 5 of its calls are still running. It now holds 5.
4. B gets 5.

All times are in seconds on the store's clock.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import attrs

from settlement.limits import Limit
from settlement.spacing import tolerance_of, turns_per_second

TICK: Final = 0.25
"""The time between two renewals by a process that needs turns, or is waiting for slots."""
HORIZON: Final = 0.35
"""How far ahead turns are given out. It exceeds `TICK`, so that no turn passes between two renewals."""
SILENT: Final = 1.0
"""After how long without a renewal a holder is given nothing more. It keeps its slots until they expire."""
EXPIRY: Final = 30.0
"""After how long without a renewal a holder loses its slots."""
QUANTUM: Final = 2.0
"""How long a holder stays at the front of the line, if there are more holders than slots."""
_SHORTEST_GRACE: Final = 0.025
_USABLE_TOLERANCE: Final = 0.7
"""The part of a rate's tolerance in which a turn may be taken. The rest is for the way to the handler's first line."""
_LEFT_UNUSED: Final = 0.05
"""For how long the others must have left the rate unused before a holder that yields to them gets a turn anyway."""


@attrs.define
class Holder:
    """What is stored about one job in one process.

    Attributes:
        seen: When it last renewed its share.
        expires: When it loses its slots, unless it renews.
        in_line_since: Its place in the line for slots. The earliest goes first.
        had_turn_at: Its place in the line for turns. The earliest goes first.
        served_since: Since when it has had slots at its present place in the line.
        held: The slots that no other holder may have.
        wanted: The slots that it would like.
        messages: For how many messages it would like turns.
        next_call: How many of those its next call has.
        waits: Whether it has a message that the limit holds back.
        running: How many calls it had running on average before its latest renewal.
        yields_until: Until when it leaves the turns to others, because its latest call had several messages.
    """

    seen: float
    expires: float
    in_line_since: float
    had_turn_at: float
    served_since: float
    held: int = 0
    wanted: int = 0
    messages: int = 0
    next_call: int = 0
    waits: bool = False
    running: float = 0.0
    yields_until: float = 0.0


@attrs.define
class State:
    """What is stored about one limit.

    The latest turn is stored instead of the time of the next, so that each process can apply its own rate to it.

    Attributes:
        holders: The holders, by names of the form `process/job`.
        slow_until: When the slow-down ends.
        turn_at: When the latest turn that was given out begins.
        turn_size: For how many messages that turn is.
        turn_of: The holder that it was given to.
    """

    holders: dict[str, Holder] = attrs.Factory(dict[str, Holder])
    slow_until: float = 0.0
    turn_at: float = 0.0
    turn_size: int = 0
    turn_of: str = ""

    def next_turn(self, rate: float) -> float:
        """Return the earliest time of a further turn."""
        return self.turn_at + self.turn_size / rate

    def matters_until(self, limit: Limit) -> float:
        """Return the time from which an empty state would do as well as this one."""
        next_turn = 0.0 if limit.rate is None else self.next_turn(turns_per_second(limit.rate))
        return max(self.slow_until, next_turn, *(holder.expires for holder in self.holders.values()))


class Wish(NamedTuple):
    """What a holder reports and asks for.

    Attributes:
        in_use: The most calls that it has running at any time until it gets the answer.
        slots: How many calls it would like to run at once.
        messages: For how many more messages it would like turns.
        size: The most messages in one of its calls.
        has_run: Whether a call has been running since its previous wish.
        waits: Whether it has a message that the limit holds back.
        returns_run: Whether it has used none of its latest run of turns, and never will.
        running: How many calls it has had running on average since its previous wish.
    """

    in_use: int = 0
    slots: int = 0
    messages: int = 0
    size: int = 1
    has_run: bool = False
    waits: bool = False
    returns_run: bool = False
    running: float = 0.0


class Request(NamedTuple):
    """What one process asks of a limit in one renewal.

    Attributes:
        wishes: The wishes, by the name of their holder. A holder that uses and wants nothing is forgotten.
        slow_down: For how long no call may start anywhere.
        lead: How long the answer is expected to take. An earlier turn would have passed on arrival.
        after_outage: Whether the process has just been unable to renew.
    """

    wishes: Mapping[str, Wish]
    slow_down: float = 0.0
    lead: float = 0.0
    after_outage: bool = False

    def delayed(self, seconds: float) -> Request:
        """Return this request as it applies after it has taken `seconds` to reach the store."""
        return self._replace(slow_down=self.slow_down - seconds, after_outage=self.after_outage or seconds > SILENT)


class Grant(NamedTuple):
    """A holder's share.

    Attributes:
        slots: It may start a call while it has fewer than this many running.
        messages: For how many messages it gets a run of turns. They follow one another at the limit's rate.
        delay: The time until the first of those turns.
    """

    slots: int = 0
    messages: int = 0
    delay: float = 0.0


class Answer(NamedTuple):
    """The result of one renewal for the process that has made it.

    Attributes:
        grants: The shares, by the name of their holder.
        slow_down: For how long no call may start.
        is_contested: Whether any holder has fewer slots than it would like.
    """

    grants: Mapping[str, Grant]
    slow_down: float
    is_contested: bool


class Renewal(NamedTuple):
    """The result of a renewal. The store has read its clock and the limit's state between two times on trio's clock.

    Attributes:
        answer: The shares.
        asked_at: A time before that reading.
        read_at: A time after it.
    """

    answer: Answer
    asked_at: float
    read_at: float


class LimitUse(NamedTuple):
    """How full a limit is.

    Attributes:
        held: The slots that processes hold, including those of a killed process until they expire.
        waiting: The number of processes with a message that the limit holds back.
        slow_down: The seconds that are left of a slow-down, or 0.
        jobs: The names of the jobs with a message that the limit holds back.
        running: How many of the held slots have lately had a call, on average. All those of a silent process count.
    """

    held: int = 0
    waiting: int = 0
    slow_down: float = 0.0
    jobs: frozenset[str] = frozenset()
    running: int = 0


def holder_name(process: str, job: str) -> str:
    """Name the holder for one job of a process. `process` must be unique, and have no slash."""
    return f"{process}/{job}"


def grace_of(rate: float, lateness: float) -> float:
    """Return for how long a turn may be used, if the answer that has granted it may be `lateness` seconds late.

    That is negative if the turn must not be used at all. Where timers allow, it is less than the time between two
    turns, so that starts stay evenly spaced.
    """
    for_even_spacing = max(_USABLE_TOLERANCE / rate, _SHORTEST_GRACE)
    return min(for_even_spacing, _USABLE_TOLERANCE * tolerance_of(rate) - lateness)


def renew(limit: Limit, stored: State, request: Request, now: float) -> tuple[State, Answer]:
    """Return a limit's next state, and the shares of the process that makes a request. `stored` is not changed."""
    state = attrs.evolve(stored, holders=_survivors(stored, request, now))
    if request.slow_down > 0:
        state.slow_until = max(state.slow_until, now + request.slow_down)
    for name, wish in request.wishes.items():
        _note_wish(state, name, wish, now)

    grants = dict.fromkeys(request.wishes, Grant())
    if state.slow_until <= now:
        live = {name: holder for name, holder in state.holders.items() if now - holder.seen < SILENT}
        slots = _give_slots(limit, state, live, request, now)
        for name in sorted(slots, key=lambda name: live[name].had_turn_at):
            grants[name] = Grant(slots[name])
            if limit.rate is not None and live[name].next_call:
                run = _give_turns(turns_per_second(limit.rate), state, live, name, request=request, now=now)
                grants[name] = Grant(slots[name], *run)

    is_contested = limit.concurrency is not None and any(each.wanted > each.held for each in state.holders.values())
    return state, Answer(grants, max(state.slow_until - now, 0.0), is_contested)


def _survivors(stored: State, request: Request, now: float) -> dict[str, Holder]:
    """Return copies of the holders that have not expired.

    If nobody could renew for some time, that time does not count, because the holders' calls may still be running.
    """
    outage = 0.0
    if request.after_outage and stored.holders:
        outage = max(now - max(holder.seen for holder in stored.holders.values()), 0.0)
    return {
        name: attrs.evolve(holder, expires=min(holder.expires + outage, now + EXPIRY))
        for name, holder in stored.holders.items()
        if holder.expires + outage > now
    }


def _note_wish(state: State, name: str, wish: Wish, now: float) -> None:
    if wish.returns_run and state.turn_of == name:
        state.turn_size = 0
    if not (wish.in_use or wish.slots):
        state.holders.pop(name, None)
        return
    holder = state.holders.setdefault(name, Holder(now, now, now, now, now))
    if not holder.held:
        holder.served_since = now
    holder.seen = now
    holder.expires = now + EXPIRY
    holder.held = wish.in_use
    holder.wanted = wish.slots
    holder.messages = wish.messages
    holder.next_call = min(wish.messages, wish.size)
    holder.waits = wish.waits
    holder.running = wish.running


def _give_slots(limit: Limit, state: State, live: Mapping[str, Holder], request: Request, now: float) -> dict[str, int]:
    """Add the slots that are due and free to the request's holders, and return how many each may use."""
    asking = [name for name in request.wishes if name in live]
    capacity = limit.concurrency
    if capacity is None:
        return {name: live[name].wanted for name in asking}
    of_silent = sum(holder.held for name, holder in state.holders.items() if name not in live)
    to_divide = max(capacity - of_silent, 0)

    # Moving a slot leaves it idle for a moment, so the line moves only if some holder would otherwise have none.
    if sum(holder.wanted > 0 for holder in live.values()) > to_divide:
        for name in asking:
            if request.wishes[name].has_run and now - live[name].served_since > QUANTUM:
                live[name].in_line_since = now
                live[name].served_since = now

    line = sorted(live, key=lambda name: live[name].in_line_since)
    due = divide(to_divide, {name: live[name].wanted for name in line})
    free = capacity - sum(holder.held for holder in state.holders.values())
    slots: dict[str, int] = {}
    for name in asking:
        holder = live[name]
        slots[name] = max(min(due[name], holder.held + free), 0)
        added = max(slots[name] - holder.held, 0)
        holder.held += added
        free -= added
        if not slots[name]:
            holder.next_call = 0
    return slots


def divide(total: int, wanted: Mapping[str, int]) -> dict[str, int]:
    """Divide `total` evenly, but give nobody more than is wanted. Any remainder goes to the first in the mapping."""
    level = 0
    left = total
    hungry = len(wanted)
    for amount in sorted(wanted.values()):
        rise = min(amount - level, left // hungry)
        level += rise
        left -= rise * hungry
        if level < amount:
            break
        hungry -= 1

    shares: dict[str, int] = {}
    for name, amount in wanted.items():
        shares[name] = min(amount, level)
        if left and amount > level:
            shares[name] += 1
            left -= 1
    return shares


def _give_turns(
    rate: float, state: State, live: Mapping[str, Holder], name: str, *, request: Request, now: float
) -> tuple[int, float]:
    """Give a holder a run of turns if one is free. Return its number of messages, and the time until it begins."""
    holder = live[name]
    wish = request.wishes[name]
    wanting = sorted((other for other in live if live[other].next_call), key=lambda other: live[other].had_turn_at)
    line = [other for other in wanting if live[other].yields_until <= now] or wanting
    if name not in line:
        if state.next_turn(rate) > now - _LEFT_UNUSED:
            return 0, 0.0
        line.append(name)
    # Room is left for those that have waited longer, because they may renew at less lucky moments.
    ahead = sum(live[other].next_call for other in line[: line.index(name)])
    earliest = now + request.lead
    start = max(state.next_turn(rate), earliest)
    room = (earliest + HORIZON - start) * rate - ahead
    if room <= 0:
        return 0, 0.0

    due = divide(math.ceil(HORIZON * rate), {other: live[other].messages for other in line})[name]
    calls = max(math.ceil(min(room, due) / wish.size), 1)
    messages = min(wish.messages, calls * wish.size)
    before_last_call = (messages - 1) // wish.size * wish.size
    state.turn_at = start + before_last_call / rate
    state.turn_size = messages - before_last_call
    state.turn_of = name
    holder.had_turn_at = now
    # Turns go by call. So after a batch, each of the others gets the time for as many messages.
    holder.yields_until = 0.0
    if state.turn_size > 1:
        holder.yields_until = state.next_turn(rate) + (state.turn_size - 1) / rate * (len(wanting) - 1)
    return messages, start - now


def use_of(state: State, now: float) -> LimitUse:
    """Return how full a limit is."""
    holders = [holder for holder in state.holders.values() if holder.expires > now]
    held = sum(holder.held for holder in holders)
    running = sum(holder.running if now - holder.seen < SILENT else holder.held for holder in holders)
    waiting = [name.partition("/") for name, each in state.holders.items() if each.waits and now - each.seen < SILENT]
    processes = {process for process, _, _ in waiting}
    jobs = frozenset(job for _, _, job in waiting)
    return LimitUse(held, len(processes), max(state.slow_until - now, 0.0), jobs, min(round(running), held))


def encode(state: State) -> str:
    """Convert a state to JSON."""
    stored = attrs.asdict(state, recurse=False)
    stored["holders"] = {name: attrs.asdict(holder, recurse=False) for name, holder in state.holders.items()}
    return json.dumps(stored, separators=(",", ":"))


def decode(text: str | bytes) -> State:
    """Convert the result of `encode` back, ignoring what a later version may have added. Raises `ValueError`."""
    try:
        stored = json.loads(text)
        holders = {name: Holder(**_values_for(Holder, each)) for name, each in stored["holders"].items()}
        return State(holders, **_values_for(State, stored))
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"a value is missing or has the wrong type: {error}") from error


def _values_for(kind: Any, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plain fields of an attrs class from a JSON object, each converted to its declared type."""
    return {each.name: _TYPES[each.type](stored[each.name]) for each in attrs.fields(kind) if each.type in _TYPES}


_TYPES: Final = {"float": float, "int": int, "bool": bool, "str": str}
