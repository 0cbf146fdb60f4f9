"""Random operations on dead letters, each compared with a model that is two lists for each queue."""

import json
from base64 import b64encode
from collections import defaultdict
from random import Random
from uuid import UUID

import attrs
import trio

from actors import Subscription, open_runtime
from actors.admin import DeadLetters, Filter, depth
from links.sql.model.codec import load_row
from settlement import Ack, DeadLetter, Drop, Policy, Retry
from tests.support.sql_databases import insert_committed
from tests.support.waiting import PATIENCE

IDLE = 30
"""The seconds without a message after which a pass ends, if it expects dead letters."""
TEXTS = ("", "lamp", "a lamp ", "LAMP", "sofa é 🛋", "'\"\\%_", "\\x00ff", "007", "null", '{"base64": "AA=="}')
BINARY = (b"\x00", b"\xff\xfe", b"lamp\x00\x80", bytes(range(256)))
KEYS = (None, "k", "k", "k", "K", "ключ 1")
IDS = {
    "integer": [-1, -2, -3, -10, -(2**40)],
    "text": ["a", "b", "10", "9", "é'"],
    "uuid": [UUID(int=number * 2**124 + 1) for number in (0, 3, 7, 11, 15)],
}
ADDED = (
    "x-failure-",
    "x-id-change",
    "x-replay-id",
    "partition-key",
    "x-exchange",
    "x-routing-key",
    "x-opt-",
    "pubsub-delivery-attempt",
)
"""Prefixes of the headers that the library or a broker may add to any message."""
ADDED_TO_DEAD = (
    "x-first-death-",
    "x-last-death-",
    "x-acquired-count",
    "x-delivery-count",
    "_AMQ_",
    "CloudPubSubDeadLetter",
)


@attrs.frozen
class Message:
    """The header `n` is unique, so bodies can repeat."""

    body: bytes
    headers: dict
    key: str | None

    @property
    def number(self):
        return int(self.headers["n"])


@attrs.define
class Queue:
    """A real queue, and what the model expects in it and among its dead letters, oldest first."""

    source: object
    publisher: object
    waiting: list = attrs.Factory(list)
    dead: list = attrs.Factory(list)


@attrs.define(kw_only=True)
class Law:
    """Two queues that share a destination.

    Attributes:
        to: `Policy.dead_letter`, or None if the broker moves the messages.
        read_from: The `source` of `DeadLetters`.
        id_type: If set, some messages are published with ids of this type, which repeat.
        backend: The database, in which those messages are inserted.
        id_conflict: If a replay cannot replace such an id when it is taken, the text with which it fails the message.
        keeps_numbers: Rows keep the numbers that the database gave them. Two of them that a filter has swapped may
            therefore return to the order in which they were published.
        columns: In row mode, the names of a text, an integer, a float and a binary column, which hold the message.
        pubsub: Pub/Sub is involved, so headers are text.
        ordered: The destination keeps the order of a key.
        counted: The destination has a depth. Without one, a pass is given a limit so that it does not end by timing.
        rounds: How often new messages are published and die.
        steps: The number of operations in a round.
    """

    seed: int
    ours: Queue
    theirs: Queue
    to: object
    read_from: object = None
    id_type: str | None = None
    backend: object = None
    id_conflict: str | None = None
    keeps_numbers: bool = False
    columns: tuple = ()
    pubsub: bool = False
    ordered: bool = True
    counted: bool = True
    rounds: int = 3
    steps: int = 6
    rng: Random = attrs.Factory(lambda self: Random(self.seed), takes_self=True)  # noqa: S311 -- not a secret
    published: int = 0
    with_chosen_id: set = attrs.Factory(set)

    async def check(self):
        for _ in range(self.rounds):
            for queue in self.rng.sample([self.ours, self.theirs], 2):
                await self.publish(queue)
                await self.consume(queue, kill=True, replayed=False)
            await self.compare()
            for _ in range(self.steps):
                await self.rng.choice(self.operations())()
            await self.compare()
            await self.consume(self.ours, kill=self.rng.random() < 0.5 and self.rounds > 1)
            await self.compare()
        for queue in (self.ours, self.theirs):
            for _ in range(len(queue.dead)):  # each pass takes at least one
                if queue.dead:
                    await self.remove(queue, "replay", (Filter(), None, [*queue.dead], len(queue.dead)))
                    await self.compare()
                    await self.consume(queue, kill=False)
            assert queue.dead == []
        assert await self.letters(self.ours, 0).list(Filter(any_origin=True)) == []
        for queue in (self.ours, self.theirs):
            assert not (await depth(queue.source)).ready

    def operations(self):
        return [self.list, self.show, self.dry_run, self.delete, self.replay, self.replay]

    # --- messages

    def invent(self, queue):
        choice = self.rng.choice
        self.published += 1
        texts = [each.encode() for each in TEXTS]
        values = [*texts, *(() if self.pubsub else BINARY)]
        headers = {name: choice(values) for name in self.rng.sample(["shop", "Shop", "é"], self.rng.randrange(4))}
        headers |= {"n": b"%d" % self.published, "colour": choice([b"red", b"blue"])}
        body = choice([*texts, *BINARY, self.rng.randbytes(3000)])
        if self.columns:
            numbers = choice([0, -1, 2**62 + 1, None]), choice([0.1, -1e100, 1 / 3, None])
            row = choice([*TEXTS, None]), *numbers, choice([as_json(body), as_json(choice(BINARY)), None])
            body = json.dumps(dict(zip(self.columns, row, strict=True))).encode()
        return Message(body, headers, choice(self.keys(queue)))

    def keys(self, _queue):
        return KEYS

    def seen(self, message, added=ADDED):
        body = message.body
        if self.columns:
            row, binary = {name: json.loads(body)[name] for name in self.columns}, self.columns[-1]
            if isinstance(row[binary], str):  # bytes that are UTF-8 are delivered as text
                row[binary] = as_json(row[binary].encode())
            body = json.dumps(row).encode()
        headers = {name: value for name, value in message.headers.items() if not name.startswith(added)}
        return Message(body, headers, message.key)

    def seen_dead(self, message):
        return self.seen(message, ADDED + ADDED_TO_DEAD)

    def assert_same(self, found, expected, *, ordered):
        assert sorted(each.number for each in found) == sorted(each.number for each in expected), (found, expected)
        wanted = {each.number: each for each in expected}
        for each in found:
            assert each == wanted[each.number], (each, wanted[each.number])
        if ordered:
            self.assert_in_order(found, expected)

    def assert_in_order(self, taken, expected):
        """Check that each message was taken before all that `expected` has after it with the same key."""
        for key, numbers in by_key(taken).items() if self.ordered else ():
            remaining = by_key(expected)[key]
            for number in numbers:
                overtaken = remaining[: remaining.index(number)]
                remaining.remove(number)
                allowed = all(self.may_overtake(number, each) for each in overtaken)
                assert allowed, f"took {numbers} of {by_key(expected)[key]}"

    def may_overtake(self, number, other):
        return self.keeps_numbers and number < other and not {number, other} & self.with_chosen_id

    # --- the queues

    async def publish(self, queue):
        """Add messages to an empty queue. An id is free again once its row has moved to another table."""
        ids = self.rng.sample(IDS[self.id_type], 5) if self.id_type else []
        for _ in range(self.rng.randint(5, 9)):
            message = self.invent(queue)
            if ids and self.rng.random() < 0.6:
                if not self.insert(queue, ids.pop(), message):
                    assert self.ours.source.table.name == self.theirs.source.table.name
                    continue
                self.with_chosen_id.add(message.number)
            else:
                await queue.publisher.publish(message.body, message.headers, key=message.key)
            queue.waiting.append(message)

    def insert(self, queue, row_id, message):
        """Insert a message with a chosen id, and return whether that was free."""
        table = queue.source.table
        body = message.body if table.payload else load_row(message.body, lambda name: name == self.columns[0])
        options = {"key": message.key, "group": queue.source.group, "id": row_id}
        try:
            insert_committed(self.backend, table, body, message.headers, **options)
        except self.backend.driver.IntegrityError:
            return False
        return True

    def subscription(self, queue, handler):
        policy = Policy() if self.to is None else Policy(max_attempts=5, dead_letter=self.to, record_failure=True)
        return Subscription(queue.source, handler, policy=policy, concurrency=1)

    async def consume(self, queue, *, kill, replayed=True):
        """Check that the queue holds what the model says, and acknowledge or dead-letter all of it."""
        found, count = [], len(queue.waiting)
        nack = kill and self.to is None and self.pubsub

        async def handle(delivery):
            if not nack or self.seen(delivery) not in found:
                found.append(self.seen(delivery))
            if not kill:
                return Ack()
            return Retry() if nack else Drop("no") if self.to is None else DeadLetter(reason(found[-1]))

        if not count:
            return
        counter = "acked" if not kill else "dropped" if self.to is None and not nack else "dead_lettered"
        subscription = self.subscription(queue, handle)
        async with open_runtime(subscription) as runtime:
            await runtime.wait_for(subscription.name, within=PATIENCE, **{counter: count})
            if nack:  # Google's emulator moves a message only when it could deliver it once more
                await self.run(queue, "list", Filter(), len(queue.dead) + count)
        self.assert_same(found, queue.waiting, ordered=replayed)
        queue.waiting = []
        if kill:
            queue.dead += found
        if kill and self.to is None and self.counted:
            with trio.fail_after(PATIENCE):
                while await self.letters(queue, 1).count() < len(self.ours.dead + self.theirs.dead):  # noqa: ASYNC110 -- the broker has no event for it
                    await trio.sleep(0.02)

    # --- the dead letters

    def letters(self, queue, expected):
        idle = IDLE if expected else 0.1
        return DeadLetters(self.subscription(queue, unused), source=self.read_from, idle=idle)

    def bounded(self, limit, expected):
        return limit if self.counted or not expected else min(limit or expected, expected)

    async def run(self, queue, action, select, expected, limit=None, **options):
        method = getattr(self.letters(queue, expected), action)
        return await method(select, limit=self.bounded(limit, expected), **options)

    async def compare(self):
        for queue in (self.ours, self.theirs):
            found = await self.run(queue, "list", Filter(), len(queue.dead))
            self.assert_same([*map(self.seen_dead, found)], queue.dead, ordered=False)

    async def choose(self):
        """Return a filter, a limit, the messages that match, and how many of them are to be selected."""
        dead, rng = self.ours.dead, self.rng
        kind = rng.choice(["all", "key", "header", "where", "ids", "contains", "reason"])
        if kind == "ids":
            listed = await self.run(self.ours, "list", Filter(), len(dead))
            ids = {each.id for each in listed if int(each.headers["n"]) % 3 == 0}
            numbers = {int(each.headers["n"]) for each in listed if each.id in ids}
            select, matching = Filter(ids=ids), [each for each in dead if each.number in numbers]
        elif kind == "key":
            select, matching = Filter(key="k"), [each for each in dead if each.key == "k"]
        elif kind == "header":
            select = Filter(headers={"colour": b"red"})
            matching = [each for each in dead if each.headers["colour"] == b"red"]
        elif kind == "where":
            select = Filter(where=lambda each: int(each.headers["n"]) % 3 == 1)
            matching = [each for each in dead if each.number % 3 == 1]
        elif kind == "contains" and not self.columns:  # the body of a row includes its headers
            select, matching = Filter(contains=b"lamp"), [each for each in dead if b"lamp" in each.body]
        elif kind == "reason" and self.to is not None:
            select, matching = Filter(reason="odd"), [each for each in dead if reason(each) == "odd"]
        else:
            select, matching = Filter(), [*dead]
        limit = rng.choice([1, 2, 4] if select == Filter() else [None, None, 1, 3])
        return select, limit, matching, min(len(matching), limit or len(matching))

    async def list(self):
        select, limit, matching, count = await self.choose()
        found = [*map(self.seen_dead, await self.run(self.ours, "list", select, count, limit))]
        assert len(found) == len({each.number for each in found}) == count
        assert [each for each in found if each not in matching] == []

    async def show(self):
        assert await self.letters(self.ours, 0).show("123456789") is None
        if listed := await self.run(self.ours, "list", Filter(), len(self.ours.dead)):
            wanted = self.rng.choice(sorted(listed, key=lambda each: int(each.headers["n"])))
            assert self.seen_dead(await self.letters(self.ours, 1).show(wanted.id)) == self.seen_dead(wanted)

    async def dry_run(self):
        select, limit, _, count = await self.choose()
        report = await self.run(self.ours, self.rng.choice(["delete", "replay"]), select, count, limit, dry_run=True)
        assert (report.matched, report.done, report.incomplete) == (count, 0, None), report
        assert not report.failed or self.id_type in ("text", "uuid"), report
        assert all("already has a row with the id" in each or "stays behind" in each for each in report.errors)

    async def delete(self):
        await self.remove(self.ours, "delete", await self.choose())

    async def replay(self):
        await self.remove(self.ours, "replay", await self.choose())

    async def remove(self, queue, action, choice):
        """A limit leaves the pass some choice, and a replay is refused if the queue has a row with the chosen id."""
        select, limit, matching, count = choice
        report = await self.run(queue, action, select, count, limit)
        assert (report.matched, report.done + report.failed, report.incomplete) == (count, count, None), report
        if report.failed:
            assert action == "replay", report
            assert None not in (self.id_type, self.id_conflict), report
            assert all(self.id_conflict in each or "stays behind" in each for each in report.errors), report
        left = [*map(self.seen_dead, await self.run(queue, "list", Filter(), len(queue.dead) - report.done))]
        gone = [each for each in matching if each not in left]
        assert len(gone) == report.done
        queue.dead = [each for each in queue.dead if each not in gone]
        self.assert_same(left, queue.dead, ordered=False)
        if action == "replay":
            queue.waiting += gone
            self.assert_in_order(gone, matching)


class OrderedPubSubLaw(Law):
    """The dead letters are in an ordered subscription, which shows only the first remaining one of each key.

    A filter cannot reach past a message that it skips, so there are none, and the two queues share no key.
    """

    def keys(self, queue):
        return [key and f"{key} of {queue.source.name}" for key in KEYS]

    def operations(self):
        return [self.compare, self.delete, self.replay, self.replay]

    async def compare(self):
        for queue in (self.ours, self.theirs):
            firsts = {numbers[0] for numbers in by_key(queue.dead).values()}
            visible = [each for each in queue.dead if each.key is None or each.number in firsts]
            found = await self.run(queue, "list", Filter(), len(visible))
            self.assert_same([*map(self.seen_dead, found)], visible, ordered=False)

    async def choose(self):
        count = min(len(self.ours.dead), self.rng.choice([1, 2, 4, 100]))
        return Filter(), count or None, [*self.ours.dead], count

    async def remove(self, queue, action, choice):
        """What is hidden cannot be listed, so a filter that accepts all notes what the pass selects."""
        _, limit, _, count = choice
        offered = []
        report = await self.run(queue, action, Filter(where=lambda each: not offered.append(each)), count, limit)
        assert (report.matched, report.done, report.failed) == (count, count, 0), report
        gone = [each for each in map(self.seen_dead, offered) if each in queue.dead]
        assert len({each.number for each in gone}) == count
        self.assert_in_order(gone, queue.dead)
        queue.dead = [each for each in queue.dead if each not in gone]
        if action == "replay":
            queue.waiting += gone


def as_json(value):
    return {"base64": b64encode(value).decode()}


async def unused(delivery):
    raise AssertionError(delivery)


def reason(message):
    return "odd" if message.number % 2 else "even"


def by_key(messages):
    numbers = defaultdict(list)
    for message in messages:
        if message.key is not None:
            numbers[message.key].append(message.number)
    return dict(numbers)
