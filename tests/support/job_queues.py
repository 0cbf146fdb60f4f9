"""Use a transport's hooks for jobs as `App` and `trio-settlement create` do, with bodies as bytes."""

from actors import Subscription
from actors.admin.creating import creations_of
from settlement import Policy


def job(broker, name, handler, source=None, *, max_attempts=5, **options):
    """Return the subscription and the publisher of a job."""
    queue = broker.job_queue(name, source, **options)
    policy = Policy(max_attempts=max_attempts, dead_letter=queue.dead_letter)
    return Subscription(queue.source, handler, name=name, policy=policy), queue.publisher


async def create(*subscriptions):
    """Create what the subscriptions need, and return the kinds and names."""
    creations = [creation for _, creation in creations_of(subscriptions, ())]
    for creation in creations:
        await creation.run()
    return [(each.kind, each.name) for each in creations]
