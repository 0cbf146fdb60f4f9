"""At every crash point, nested sets close after their members. The search fails if two runs take different paths."""

from contextlib import nullcontext

import pytest
from shop import albums

from actors import App
from links.memory import MemoryBroker


@pytest.mark.trio
@pytest.mark.parametrize("on_database", [False, True], ids=["memory", "sqlite"])
async def test_sets(on_database, crash, sqlite_broker):
    events = []
    app = App(MemoryBroker(), lifespan=lambda: nullcontext((app, events)))
    app.handle(albums.RESIZE)(albums.resize)
    app.handle(albums.ZIP, size=10)(albums.zip_albums)

    async with app.testing(broker=sqlite_broker if on_database else None, crash=crash) as test:
        for album in ("a", "b"):
            await app.publish(albums.RESIZE, "photo", member_of=album)
            await app.publish(albums.ZIP, "", after=album, member_of="library")
        await app.publish(albums.ZIP, "", after="library")
        await test.finished()

    # A crash can repeat any of them.
    assert [*dict.fromkeys(events)] == ["resized", "zipped 2", "zipped 1"]
    assert events == sorted(events, key=events.index)
