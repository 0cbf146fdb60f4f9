"""The advisory form on MySQL and MariaDB: a claim is a named lock of a connection (GET_LOCK), in no transaction.

A look finds due rows whose lock nobody holds, more of them than one claim wants: what is left serves the next claims
of the link, for a moment. A claim tries the lock of one after the other, without waiting, and counts the attempt of
what it has won, if that is to be had still, by one message. A settlement is one message: the verbs in one transaction,
then the unlocking; the next claim follows in the same call. A verb that fails releases its lock all the same, and its
row is as it was when it was claimed. (https://dev.mysql.com/doc/refman/en/locking-functions.html)

Cancellation, anywhere: the connection is closed, and the server releases what it had locked.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import pymysql

from links.abc import Verdict, log, log_fields
from links.sql.dialect import Writer
from links.sql.jobs import Passing
from links.sql.mysql.codes import BINDING, first_line, is_of_the_row
from links.sql.mysql.held_statements import AdvisoryStatements
from links.sql.mysql.looked import BEGIN, Ignored
from links.sql.mysql.pin import GONE, MysqlPin, PinnedForm, lost
from links.sql.mysql.session import MysqlSession, text_of
from links.sql.mysql.statements import none_of
from links.sql.pin import Settled
from links.sql.rows import Row
from settlement.sql import Custom, MoveToTable, PutBack, Verb

__all__ = ["AdvisoryPin", "MysqlAdvisory"]


_AHEAD: Final = 31
"""Rows that are looked at beyond those that are wanted: for the next claims, and because others may take the first."""
_FRESH: Final = 0.05
"""Seconds for which what a look has found serves other claims: so long may a row that is to come first be overtaken."""
_Candidate: TypeAlias = tuple[Any, str, Any]
"""Of a row: id, lock, attempt."""
_TRIES: Final = 1000
"""Candidates of one claim, at most: other places may have found new ones meanwhile."""
_FREED: Final = "the settlement failed and the lock was released; the message will be redelivered"


class MysqlAdvisory(PinnedForm[AdvisoryStatements]):
    """A queue whose rows are in work under a lock on their key."""

    def __init__(self, *asked: Any, **names: Any) -> None:
        super().__init__(*asked, **names)
        self.taken: dict[str, object] = {}
        """The locks that this link holds or tries now, each with its pin: so its places do not try each other's."""
        self._ahead = deque[_Candidate]()
        self._until = 0.0

    # its places call these from their threads, so each step is one that the interpreter does not interrupt

    def saw(self, found: Sequence[_Candidate]) -> None:
        """What a look has found just now."""
        self._ahead, self._until = deque(found), time.monotonic() + _FRESH

    def next(self, passing: Passing, pin: AdvisoryPin) -> _Candidate | None:
        """One whose lock no other place has, and none has got now but this one; None: it must be looked for."""
        ahead = self._ahead if time.monotonic() < self._until else deque[_Candidate]()
        while ahead:
            try:
                candidate = ahead.popleft()
            except IndexError:
                break
            key, lock, _ = candidate
            if not (key in passing.over or key in passing.failed) and self.taken.setdefault(lock, pin) is pin:
                return candidate
        return None

    def pin(self, writer: Writer, limit: int) -> AdvisoryPin:  # noqa: ARG002 -- it has a connection of its own
        """A new one, not connected yet."""
        return AdvisoryPin(self)


class AdvisoryPin(MysqlPin[AdvisoryStatements]):
    """One connection, and the keys that it has locked."""

    _form: MysqlAdvisory

    def __init__(self, form: MysqlAdvisory) -> None:
        super().__init__(form)
        self._keys: dict[Any, str] = {}
        """By the row's id."""
        self._room = 1
        """Rows of a claim, at most."""

    def close(self) -> None:
        """As `Pin.close`."""
        self._forget(list(self._keys))
        super().close()

    def _forget(self, ids: Sequence[Any]) -> list[str]:
        """The locks of these rows are released, or are about to be."""
        locks = [self._keys.pop(key) for key in ids]
        for lock in locks:
            self._form.taken.pop(lock, None)
        return locks

    def _claim(self, session: MysqlSession, passing: Passing, room: int) -> Sequence[Row]:
        self._room = room
        rows: list[Row] = []
        looked = all_seen = False
        for _ in range(_TRIES):
            if len(rows) == room or passing.enough:
                return rows
            candidate = self._form.next(passing, self)
            if candidate is None:
                if looked:
                    passing.complete = all_seen
                    return rows
                looked, all_seen = True, self._look(session, passing, room)
                continue
            key, lock, _ = candidate
            if lock in self._keys.values():
                continue
            try:
                rows += self._taken(session, candidate, passing)
            except BINDING as error:
                if session.closed:
                    raise
                session.say(f"DO IF(@won, RELEASE_LOCK({text_of(lock)}), 0)")  # else nobody had the row any more
                if not is_of_the_row(error):
                    raise
                passing.failed[key] = error
            finally:
                if key not in self._keys:
                    self._form.taken.pop(lock, None)
        return rows

    def _look(self, session: MysqlSession, passing: Passing, room: int) -> bool:
        """Look for candidates; were all seen that are due?"""
        size = room + _AHEAD
        over = none_of([*passing.over, *passing.failed])
        (found,) = session.say(self._form.text(self._form.texts.candidates, over=over, room=size))
        self._form.saw(found.rows)
        return len(found.rows) < size

    def _taken(self, session: MysqlSession, candidate: _Candidate, passing: Passing) -> Sequence[Row]:
        """The row, if its lock was won, and it is to be had still. One whose attempt a trigger keeps is passed over."""
        key, lock, before = candidate
        texts = self._form.texts
        text = text_of(lock)
        known = {"id": key, "lock": lock.encode().hex().upper()}
        take = [self._form.text(each, **known) for each in (texts.take, texts.taken) if each]
        _, *counted, found = session.say(f"SET @won = GET_LOCK({text}, 0)", *take)  # the driver is slow at columns
        # what the second statement did not find claimable may have come due for the third one
        rows = [self._form.row(row, None) for row in found.rows if all(answer.touched for answer in counted)]
        if rows and (not counted or rows[0][2] > before):
            self._keys[key] = lock
            return rows
        session.say(f"DO IF(@won, RELEASE_LOCK({text}), 0)")
        if rows:
            passing.failed[key] = Ignored("the attempt column could not be incremented")
        return []

    def _settle(
        self,
        session: MysqlSession,
        said: Sequence[tuple[Row, Verb]],
        rest: Sequence[Row],
        then: Passing | None,
    ) -> Settled:
        """One transaction, then the unlocking; what failed is unlocked, too."""
        lent = self._lends
        if not lent and (verdicts := self._at_once(session, said)) is not None:
            claims = then is not None and self._form.known and not rest
            return Settled(verdicts, claimed=self._next(session, then) if claims and then else None)
        verdicts = self._said(session, said, lent=lent)
        self._unlock(session, self._forget([row[0] for row, _ in said]))
        return Settled(verdicts)

    def _next(self, session: MysqlSession, passing: Passing) -> Sequence[Row] | None:
        """The next claim; None: it has failed, and nothing was claimed."""
        self._ended = True  # all was settled, whatever becomes of this
        try:
            return self._claim(session, passing, self._room)
        except BINDING:
            self._end(session)
            return None

    def _at_once(self, session: MysqlSession, said: Sequence[tuple[Row, Verb]]) -> list[Verdict] | None:
        """All by one message, where each is one statement; None: one of them has failed, and nothing was done."""
        if any(isinstance(verb, MoveToTable | Custom) for _, verb in said):
            return None
        texts, whole = list[str](), list[str]()
        try:
            each = [self._texts(verb, [row[0]]) for row, verb in said]
            texts = [text for its in each for text in its]
            whole = [BEGIN, *texts, "COMMIT"] if len(texts) > 1 else texts
            unlock = ", ".join(f"RELEASE_LOCK({text_of(self._keys[row[0]])})" for row, _ in said)
            answers = session.say(*whole, f"DO {unlock}")
        except BINDING:
            self._ended = bool(texts) and session.done >= len(whole)
            if session.closed or self._ended:
                raise
            self._roll_back(session)
            return None
        self._forget([row[0] for row, _ in said])
        touched = iter([answer.touched for answer in answers[len(whole) > len(texts) :]])
        return [lost(Ignored(GONE), _FREED) if its and not next(touched) else None for its in each]

    def _said(self, session: MysqlSession, said: Sequence[tuple[Row, Verb]], *, lent: bool) -> list[Verdict]:
        verbs = [(row, verb) for row, verb in said if not isinstance(verb, PutBack)]
        if not verbs and not lent:
            return [None] * len(said)
        verdicts: list[Verdict] = [None] * len(said)
        try:
            if not lent:
                session.say(BEGIN)
            for number, (row, verb) in enumerate(said):
                verdict = self._say(session, row, verb)
                verdicts[number] = None if verdict is None else lost(verdict, _FREED)
            self._commit(session, lent=lent, whole=not any(verdicts))
        except pymysql.MySQLError as error:
            if session.closed:
                raise
            self._roll_back(session)
            if len(said) == 1 or lent:
                return [lost(error, _FREED)] * len(said)
            self._partly = True  # each by its own COMMIT
            return [verdict for each in said for verdict in self._said(session, [each], lent=False)]
        return verdicts

    def _commit(self, session: MysqlSession, *, lent: bool, whole: bool) -> None:
        """What a handler wrote stands only with its verb."""
        end = "ROLLBACK" if lent and not whole else "COMMIT"
        try:
            session.say(end, *([f"SET SESSION {session.ours}"] if lent else []))
        except pymysql.MySQLError:
            if not session.done:
                raise
            session.close()  # it is what came behind that has failed
        self._is_ended()
        self._ended = self._ended or end == "COMMIT"

    def _let_go(self, session: MysqlSession, rows: Sequence[tuple[Row, bool]], *, whole: bool) -> None:
        """Where an attempt cannot be counted back, it stays counted."""
        ids = [row[0] for row, began in rows if not began]
        uncount = self._form.texts.uncount
        try:
            self._roll_back(session)
            if ids and uncount:
                session.say(self._form.text(uncount, ids=ids))
        except pymysql.MySQLError as error:
            log.warning(
                "table %r: could not restore the attempt count of rows released before their handler ran, so they "
                "lose one attempt: %s",
                self._form.table.name,
                first_line(error),
                extra=log_fields(self._form.subscription),
            )
        if whole:
            self._end(session)
        else:
            self._unlock(session, self._forget([row[0] for row, _ in rows]))

    def _unlock(self, session: MysqlSession, keys: Sequence[str]) -> None:
        """Release these. Where the server does not confirm it the connection is closed, and that releases all."""
        if not keys or session.closed:
            return
        text = ", ".join(f"RELEASE_LOCK({text_of(key)})" for key in keys)
        try:
            (released,) = session.say(f"SELECT {text}")
        except pymysql.MySQLError:
            session.close()
            return
        if not all(released.rows[0]):
            session.close()

    def _end(self, session: MysqlSession) -> None:
        keys = self._forget(list(self._keys))
        self._roll_back(session)
        self._unlock(session, keys)
