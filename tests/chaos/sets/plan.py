"""The jobs of the trials of job sets, and what is to become of each member. No I/O."""

from dataclasses import dataclass

import attrs

from actors import Job

PLAIN = "plain"
FLAKY = "flaky"
"""Fails on its first attempt."""
FAILING = "failing"
UNDECODABLE = "undecodable"
DELETED = "deleted"
"""Is due tomorrow, and keeps its set open until the operator deletes it."""
REPLAYED = "replayed"
"""Becomes a dead letter, and succeeds when the operator replays it."""
ENDLESS = 1_000_000
"""The `successors` of a member whose chain only a cancellation ends."""


@dataclass(frozen=True)
class Member:
    """A message. With `successors`, its transaction adds the next member to the set, in the other table."""

    name: str
    kind: str = PLAIN
    successors: int = 0

    def successor(self):
        return Member(f"{self.name.partition('+')[0]}+{self.successors}", successors=self.successors - 1)


PART = Job("part", Member, member=True)
STRANGER = Job("stranger", Member, member=True)
"""No app that handles closing jobs declares this job."""
INNER = Job("inner_set", str, member=True, closing=True)
FINISH = Job("finish", str, closing=True)
JOBS = (PART, STRANGER, INNER, FINISH)
MEMBER_JOBS = (PART, STRANGER, INNER)


@attrs.frozen
class Plan:
    """A set, as it is published."""

    name: str
    members: tuple = ()
    outer: str | None = None
    """The set of which its closing job is a member."""

    def named(self, *kinds):
        """Return the names of the members of these kinds."""
        return [each.name for each in self.members if each.kind in kinds]

    def dead_letters(self):
        return self.named(FAILING, UNDECODABLE)

    def successes(self):
        """Return the names of the members whose transactions must commit, including those that are added."""
        names = self.named(PLAIN, FLAKY, REPLAYED)
        for member in self.members:
            added = member
            while added.successors:
                added = added.successor()
                names.append(added.name)
        return names


def plan(name, *kinds, successors=0, outer=None):
    """Return a set with a member of each of these kinds. With `successors`, a further one starts a chain."""
    members = [Member(f"{name}/{number}", kind) for number, kind in enumerate(kinds)]
    if successors:
        members.append(Member(f"{name}/chain", successors=successors))
    return Plan(name, tuple(members), outer)
