"""Workers of different releases must take the same advisory lock for a key of an ordered table."""

import pytest

from links.sql import Lease, SqlBroker, Table
from links.sql.model.statements import QueueSpec
from links.sql.postgres.session import temporary_session
from links.sql.postgres.url import parse

pytestmark = [pytest.mark.postgres, pytest.mark.servers]


@pytest.mark.parametrize("kind", ["text", "varchar(9)", "char(9)", 'text COLLATE "C"'])
async def test_the_lock_of_a_text_key_is_the_hash_of_an_array_that_holds_it(database, kind):
    table = Table.standard("jobs", ordered=True)
    key = table.partition_key
    queue = SqlBroker(database).database.dialect.store(QueueSpec(table, None, Lease(30), "jobs", None, {})).queue
    async with temporary_session(parse(database)) as session:
        await session.batch(table.ddl("postgresql"), f"ALTER TABLE jobs ALTER {key} TYPE {kind}")
        await session.batch(f"INSERT INTO jobs (body, {key}) VALUES ('', 'é a ')")  # noqa: S608 -- a constant
        await queue.refresh(session)
        ours = queue.statements._key_hash(queue.statements.schema[key])
        released = f"hash_array_extended(ARRAY[{key}], hashtextextended('jobs'::regclass::oid::text, 0))"
        assert (await session.execute(f"SELECT {ours} = {released} FROM jobs j")).value  # noqa: S608 -- constants
