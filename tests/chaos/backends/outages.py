"""Database servers as a production has them: with an ordinary account, and perhaps with a pooler or a replica."""
# ruff: noqa: S608 -- the names in the statements are the lab's own

from contextlib import ExitStack, contextmanager

from tests.chaos.app.sql import effects_table
from tests.chaos.backends.sql import MySql, Postgres
from tests.chaos.backends.tables import TIMEOUT
from tests.servers import mysql, postgres
from tests.servers.pgbouncer import pgbouncer

POOLER, REPLICA, LOCK_TIMEOUT = "pooler", "replica", "lock timeout"


class Production:
    """What the two dialects share. `extra` is `POOLER`, `REPLICA`, `LOCK_TIMEOUT` or None."""

    seconds_until = ""
    """An expression for the seconds from now until the time `{}`."""

    def __init__(self, name, configurations, folder, extra):
        super().__init__(name, configurations, folder, disk=None)
        self.extra = extra
        self.replica = None
        self.queues = [each.queue for each in configurations.values()]
        self.dead_letter_tables = [f"dead_{queue}" for queue in self.queues]

    def create_tables(self):
        super().create_tables()
        effects = [effects_table(each) for each in self.configurations.values()]
        self.execute(*self._grants([*self.queues, *self.dead_letter_tables, *effects]))

    def _grants(self, tables):
        """Grant on each table, because MySQL applies a change of a database's privileges to new sessions only."""
        return [f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO lab" for table in tables]

    def set_revoked(self, on):
        """Take away the workers' privileges on the queue tables, or give them back."""
        revocations = [f"REVOKE SELECT, INSERT, UPDATE, DELETE ON {table} FROM lab" for table in self.queues]
        self.execute(*(revocations if on else self._grants(self.queues)))

    def shortest_lease(self):
        """Return the seconds until the first lease ends."""
        leases = " UNION ALL ".join(f"SELECT locked_until FROM {table}" for table in self.queues)
        ((seconds,),) = self.execute(f"SELECT {self.seconds_until.format('min(locked_until)')} FROM ({leases}) leases")
        return float(seconds)

    @contextmanager
    def migrating(self):
        """Lock all queue and dead-letter tables until the block exits, and add a column to each."""
        tables = [*self.queues, *self.dead_letter_tables]
        with self.session() as execute, self._locked(execute, tables):
            for table in tables:
                execute(f"ALTER TABLE {table} ADD COLUMN note text")
            yield


class ProductionPostgres(Production, Postgres):
    seconds_until = "extract(epoch FROM {} - now())"

    @contextmanager
    def running(self):
        with ExitStack() as stack:
            self.server = stack.enter_context(postgres.running_server(max_connections=400))
            self.execute("CREATE ROLE lab LOGIN")
            self.create_tables()
            self.execute("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO lab")
            self.url = self.server.url.replace("postgres@", "lab@")
            if self.extra == LOCK_TIMEOUT:
                self.execute("ALTER ROLE lab SET lock_timeout = '500 ms'")
            elif self.extra == POOLER:
                self.url = stack.enter_context(pgbouncer(self.url))
            elif self.extra == REPLICA:
                self.replica = stack.enter_context(
                    postgres.running_server(primary=self.server.url, max_connections=400)
                )
            yield

    @contextmanager
    def _locked(self, execute, tables):
        execute("BEGIN")
        execute(f"LOCK TABLE {', '.join(tables)}")
        yield
        execute("COMMIT")

    def promote(self):
        """Make the replica the server. Stopping the old one sends all of its commits, and ends its transactions."""
        self.server.stop()
        self.server = self.replica
        assert self.execute("SELECT pg_promote()") == [(True,)]

    @contextmanager
    def switching_over(self):
        """Keep the server read-only during the block, and then promote the replica."""
        self.set_read_only(on=True)
        yield
        self.promote()


class ProductionMySql(Production, MySql):
    seconds_until = "timestampdiff(MICROSECOND, utc_timestamp(6), {}) / 1e6"

    @contextmanager
    def running(self):
        self.dialect = self.name
        settings = {
            LOCK_TIMEOUT: {"lock_wait_timeout": 1, "innodb_lock_wait_timeout": 1},
            REPLICA: {"server_id": 1, "log_bin": "binlog", "binlog_format": "ROW"},
        }.get(self.extra, {})
        with ExitStack() as stack:
            self.server = stack.enter_context(mysql.running_server(self.name, **settings))
            if self.extra == REPLICA:
                self.replica = stack.enter_context(mysql.running_server(self.name, server_id=2))
                self.replica.follow(self.server)
            self.create_database()
            self.create_tables()
            yield

    @contextmanager
    def _locked(self, execute, tables):
        execute(f"SET lock_wait_timeout = {TIMEOUT}")
        execute(f"LOCK TABLES {', '.join(f'{table} WRITE' for table in tables)}")
        yield
        execute("UNLOCK TABLES")

    def promote(self):
        """Make the replica the server, once it has all commits. The old one keeps its connections."""
        self.replica.take_over_from(self.server)
        self.server = self.replica

    @contextmanager
    def switching_over(self):
        """Make the server read-only, and promote the replica before the block, because that can take seconds."""
        self.set_read_only(on=True)
        self.promote()
        yield


def backend_for(server, configurations, folder, extra):
    return (ProductionPostgres if server == "postgres" else ProductionMySql)(server, configurations, folder, extra)
