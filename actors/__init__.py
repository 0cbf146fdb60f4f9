"""The runtime: declare a `Subscription` and run it with `open_runtime`.

Each subscription is served by four supervised actors: the link actor, the lease keeper, the delay timer and the
dead-letter publisher. docs/architecture.md shows how they fit together.
"""

from actors.connection import connected as connected
from actors.errors import HandlerFailed as HandlerFailed
from actors.errors import LinkGaveUp as LinkGaveUp
from actors.errors import ObserverFailed as ObserverFailed
from actors.running_subscription import Statistics as Statistics
from actors.runtime import Runtime as Runtime
from actors.runtime import open_runtime as open_runtime
from actors.subscription import BatchSubscription as BatchSubscription
from actors.subscription import Subscription as Subscription
