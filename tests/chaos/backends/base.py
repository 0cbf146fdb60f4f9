"""What the lab needs of a server. A backend reaches it directly, with a plain driver and without the library.

Only an app's queues on a broker are made by the library, because what `create` makes is under test.
"""

from contextlib import contextmanager
from types import MappingProxyType

from tests.chaos.backends.tables import create_effects, read_effects, side_session

NOT_APPLICABLE, NOT_RUN = "not applicable", "not run"


class Backend:
    transport = ""
    """The module in `app` that builds the routes."""
    impossible = MappingProxyType({})
    """The reason for each `Fault.needs` that this kind of server cannot meet."""
    counts = True
    """Whether `empty` can tell."""

    def __init__(self, name, configurations, folder, disk):
        self.name, self.configurations, self.folder, self.disk = name, configurations, folder, disk
        self.server = self.url = self.version = None

    def lacks(self, need):
        """Return a status and a reason if a fault with this need cannot be made, otherwise None."""
        if need in self.impossible:
            return NOT_APPLICABLE, self.impossible[need]
        if need == "disk" and self.disk is None:
            return NOT_RUN, "Mounting a small file system needs root."
        return None

    @contextmanager
    def running(self):
        """Run the server with the queues of all configurations, and set `url` and `version`."""
        raise NotImplementedError

    def address(self, _configuration):
        return self.url

    def empty(self, names):
        """Return those of these configurations of which the server is known to hold no unfinished message."""
        raise NotImplementedError

    def has_dead_lettered(self, configuration, messages):
        """Return whether all of these messages are dead letters. Only a backend that cannot count is asked."""
        raise NotImplementedError

    def create_inboxes(self):
        """Create the SQLite databases of a broker's inboxes."""
        for each in self.configurations.values():
            if each.inbox:
                with side_session(each, self.folder) as execute:
                    create_effects(execute, each, "sqlite")

    def read_inbox(self, configuration):
        """Return the effects and the records in one of these databases."""
        if not configuration.inbox:
            return (), ()
        with side_session(configuration, self.folder) as execute:
            return read_effects(execute, configuration)

    def leftovers(self, configuration):
        """Return the configuration's `Leftovers`. No worker is running."""
        raise NotImplementedError

    def start(self):
        self.server.start()

    def stop(self):
        self.server.stop()

    def kill(self):
        self.server.stop(crash=True)

    def is_up(self):
        raise NotImplementedError

    @contextmanager
    def without_limits(self):
        """Make the database of the limits unusable."""
        self.stop()
        yield
        self.start()

    def fill_disk(self):
        self.disk.fill()

    def free_disk(self):
        """Free the disk, and restart the server if it has given up."""
        self.disk.free()
        if not self.is_up():
            self.kill()
            self.start()
