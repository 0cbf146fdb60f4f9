"""The handlers of a job set. A member adds another, and the closing jobs come in batches."""

from actors import Job

RESIZE = Job("resize", str, member=True)
ZIP = Job("zip", str, closing=True, member=True)


async def resize(delivery, state):
    app, events = state
    if delivery.message == "photo":
        await app.publish(RESIZE, "thumbnail", member_of=delivery.member_of)
    events.append("resized")


async def zip_albums(deliveries, state):
    _, events = state
    events.append(f"zipped {len(deliveries)}")
