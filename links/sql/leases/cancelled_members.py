"""Delete the rows that the cancelling of a job set has left behind, once their handlers have stopped.

In a fair or ordered table, a row's lease is its key's slot. Deleting a running member would free that slot while its
handler still runs. So cancelling moves such a row to the set `CANCELLED`, and changes its attempt. Its holder has then
lost it, and can neither renew nor settle it, but the lease goes on counting.

The holder deletes the row when its call has ended. That is only a shortcut. Otherwise the lease expires, and whoever
claims the row deletes it without delivering it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from links.abc import Received
from links.sql.connections.submissions import Call, Submission
from links.sql.consuming.link import LinkContext
from links.sql.leases.store import LeaseStore
from links.sql.leases.submissions import LeaseSubmissions
from links.sql.model.session import Session
from settlement.delivery import CANCELLED


def delete_if_cancelled(
    deliveries: Iterable[Received[Any]],
    context: LinkContext,
    store: LeaseStore[Any, Any],
    submissions: LeaseSubmissions,
) -> None:
    """Delete in the background the rows of those deliveries that were cancelled. No handler may be running for them."""
    ids = [
        each.token.id for each in deliveries if each.delivery.member_of is not None and each.delivery.key is not None
    ]
    if not ids:
        return

    async def delete(session: Session) -> int:
        table = store.queue.statements.schema
        statement = table.delete("id", table["member_of"].equals("name"))
        async with session.atomic():
            result = await session.execute(statement, {"ids": ids, "name": CANCELLED})
        return result.rowcount

    def on_done(submission: Submission[Call[int]]) -> None:
        if submission.error is None and submission.operation.result:
            context.schedule.wake()
            context.connections.announce(context.spec.table.name, context.spec.group)

    submissions.executor.submit(submissions.new(Call(delete, idempotent=True), submissions.lane, on_done))
