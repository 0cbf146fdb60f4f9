"""Lets an operator inspect and change the queues of an application. Each tool connects the brokers that it needs.

There are tools for waiting jobs, dead letters, queue depth and start-up checks.
"""

from actors.admin.checks import Finding, check
from actors.admin.dead_letters import DeadLetters
from actors.admin.job_sets import JobSet
from actors.admin.jobs import Jobs
from actors.admin.passes import Report
from actors.admin.queues import depth
from actors.admin.selection import DeadMessage, Filter
from settlement.sets import SetProgress
from settlement.waiting import WaitingJob

__all__ = [
    "DeadLetters",
    "DeadMessage",
    "Filter",
    "Finding",
    "JobSet",
    "Jobs",
    "Report",
    "SetProgress",
    "WaitingJob",
    "check",
    "depth",
]
