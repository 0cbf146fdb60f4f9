"""The SQL with which a fair queue follows a limit for each key. `settlement.key_limits` has the decisions.

A key's slots are the leases in the queue table. Its *next time* is a row in another table, in Unix seconds by the
database's clock. A key without such a row may start at once, so rows whose times have long passed are deleted.

The rows without a key count as the key None. The table of next times has no room for NULL, and any text can be a key.
So their next time is stored as that of the empty key, in a queue whose name ends in " (no key)".

A claim locks a key before it counts, and holds the lock until it has committed its leases and the new next time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Final

from links.sql.model.ddl import LIMIT_KEY, LIMIT_NEXT_AT, LIMIT_QUEUE
from links.sql.model.key_statements import KeyStatements
from links.sql.model.session import Query, Result, Session
from links.sql.model.statements import KeyLimit, Statements
from links.sql.tables.table import split_name
from settlement.key_limits import Allowance, KeyUse, allowance, pace_of

_KEPT: Final = 10.0
"""For how many seconds a next time is kept after it has passed, so that a busy key's row is not deleted each time."""
_DELETED_AT_ONCE: Final = 500
_LONGEST_SLOW_DOWN: Final = 1e11
"""The most seconds that are stored for a slow-down, so that the sum of times stays precise: about 3,000 years."""


class KeyLimitStatements:
    """The statements that read and write what the keys of one queue are using of their limit.

    `quote` quotes an identifier, and `now` is the dialect's `Ddl.unix_time`.

    Attributes:
        limit: The limit.
        pace: What its rate means for claims.
        table: The quoted name of the table of next times.
        queue: The SQL literal that identifies this queue's rows in that table.
        keyless_queue: The SQL literal that identifies the next time of its rows without a key.
        of_queue: A condition for the rows in that table that have either of these literals.
        is_waiting: A condition for the rows in that table whose next times have not come.
    """

    greatest: ClassVar[str] = "GREATEST"
    """The name of the function that returns the largest of its arguments."""
    on_conflict: ClassVar[str] = f"ON CONFLICT ({LIMIT_QUEUE}, {LIMIT_KEY}) DO UPDATE SET"

    def __init__(self, queue: Statements[Any], key_limit: KeyLimit, quote: Callable[[str], str], now: str) -> None:
        keys: KeyStatements = queue.keys
        self.limit = key_limit.limit
        self.pace = pace_of(key_limit.limit)
        self.table = table = ".".join(map(quote, split_name(key_limit.table))).replace("%", "%%")
        self.queue = queue.literal(queue.table.name)
        self.keyless_queue = queue.literal(f"{queue.table.name} (no key)")
        self.of_queue = f"{LIMIT_QUEUE} IN ({self.queue}, {self.keyless_queue})"
        self.is_waiting = f"{LIMIT_NEXT_AT} > {now}"

        # A fair table's key column has the same name as that of the next times. Only `ids` may be a list on SQLite.
        among = keys.key.among("ids")
        counts = f"COUNT(*), COUNT(CASE WHEN {queue.unexpired} THEN 1 END)"
        self._leases = f"SELECT {keys.key.ref}, {counts} {keys.leased_rows('j', among)} GROUP BY {keys.key.ref}"
        self._keyless_leases = f"SELECT NULL, {counts} {keys.leased_rows('j', f'{keys.key.ref} IS NULL')}"
        waits = f"{LIMIT_NEXT_AT} - {now} FROM {table} WHERE {self.is_waiting} AND {LIMIT_QUEUE} ="
        self._waits = f"SELECT {LIMIT_KEY}, {waits} {self.queue} AND {among}"
        self._keyless_wait = f"SELECT NULL, {waits} {self.keyless_queue}"

        earliest = f"{now} + %(earliest)s"
        insert = f"INSERT INTO {table} ({LIMIT_QUEUE}, {LIMIT_KEY}, {LIMIT_NEXT_AT}) VALUES"
        update = (
            f"{self.on_conflict} {LIMIT_NEXT_AT} = {self.greatest}({table}.{LIMIT_NEXT_AT} + %(steps)s, {earliest})"
        )
        self._move = f"{insert} ({self.queue}, {keys.key.bound('moved_key')}, {earliest}) {update}"
        self._move_keyless = f"{insert} ({self.keyless_queue}, '', {earliest}) {update}"

        passed = f"FROM {table} WHERE {self.of_queue} AND {LIMIT_NEXT_AT} < {now} - {_KEPT}"
        self._passed = f"SELECT {LIMIT_KEY} {passed} LIMIT {_DELETED_AT_ONCE}"
        self._delete = f"DELETE {passed} AND {among}"

    # --- reading

    def use_of(self, keys: Sequence[Any]) -> list[Query]:
        """Return the queries for what these keys are using. Pass their results to `uses` or `allowance`.

        The key None must be the only one, because no list of values matches NULL.
        """
        if None in keys:
            return [(self._keyless_wait, {}), (self._keyless_leases, {})]
        return [(sql, {"ids": [*keys]}) for sql in (self._waits, self._leases)]

    @staticmethod
    def uses(results: Sequence[Result]) -> dict[Any, KeyUse]:
        """Return what each key is using, given the results of `use_of`. Keys that use nothing may be left out."""
        waits, leases = results
        uses = {key: KeyUse(count, unexpired) for key, count, unexpired in leases.rows}
        for key, wait in waits.rows:
            uses[key] = uses.get(key, KeyUse())._replace(wait=float(wait))
        return uses

    def allowance(self, results: Sequence[Result], wanted: int) -> Allowance:
        """Return what a claim may take of one key, given the results of `use_of` for that key alone.

        The keys in the results are ignored, because a collation can make different texts equal.
        """
        uses = self.uses(results).values()
        use = KeyUse(
            leases=sum(each.leases for each in uses),
            unexpired=sum(each.unexpired for each in uses),
            wait=max((each.wait for each in uses), default=0.0),
        )
        return allowance(self.limit, use, wanted)

    # --- writing

    def turns_taken(self, keys: Iterable[Any]) -> list[Query]:
        """Return the statements that move next times as `Pace.next_time` does, given the key of each claimed row."""
        if not self.pace.step:
            return []
        statements: list[Query] = []
        for key, started in Counter(keys).items():
            steps = started * self.pace.step
            statements.append(self._moving(key, steps, earliest=steps - self.pace.catch_up))
        return statements

    def slow_downs(self, seconds: Mapping[str | None, float]) -> list[Query]:
        """Return the statements that make each key wait for at least its number of seconds."""
        in_lock_order = sorted(seconds, key=lambda key: (key is None, key or ""))
        return [self._moving(key, 0.0, earliest=min(seconds[key], _LONGEST_SLOW_DOWN)) for key in in_lock_order]

    def _moving(self, key: Any, steps: float, earliest: float) -> Query:
        """Return the statement that moves a key's next time on by `steps` seconds, to at least `earliest` from now."""
        sql = self._move_keyless if key is None else self._move
        return sql, {"moved_key": key, "steps": steps, "earliest": earliest}

    async def delete_passed(self, session: Session) -> bool:
        """Delete some of the next times that have long passed, and return whether more may be left."""
        keys = [key for (key,) in (await session.execute(self._passed, {})).rows]
        if keys:
            async with session.atomic():
                await session.execute(self._delete, {"ids": keys})
        return len(keys) == _DELETED_AT_ONCE

    def built_in(self) -> dict[str, str]:
        """Return the statements by name, for validation."""
        return {"leases_of_keys": self._leases, "waits": self._waits, "next_time": self._move, "forget": self._delete}
