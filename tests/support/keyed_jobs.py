"""A fair job on a `Site`, whose messages are texts that begin with their keys."""

from actors import Job
from settlement import OutgoingMessage

WORK = Job("work", str, fair=True)
NEVER = 3600
ODD_KEYS = ["", "%s", "'", '"', "\\", "{a,b}", "NULL", "é", "🙂", "a", "A", "x" * 255]


def key_of(text):
    """Return what precedes the slash in a message, or None if nothing does."""
    return text.rpartition("/")[0] or None


def message(text, delay=None):
    return OutgoingMessage(WORK.encode(text), key=key_of(text), deliver_after=delay)


async def publish(site, *messages, job=WORK):
    """Create the job's tables, and publish texts such as `"key/1"`, or `OutgoingMessage` objects."""
    broker = site.broker()
    await broker.create(job)
    async with broker.connect():
        await broker.publisher(job).publish_many([message(each) if type(each) is str else each for each in messages])
