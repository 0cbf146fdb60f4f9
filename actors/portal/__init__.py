"""Publish and consume from synchronous and asyncio programs. A portal runs trio in a thread of its own."""

from actors.calling.asyncio_tasks import in_asyncio
from actors.portal.asyncio_portal import AsyncioPortal
from actors.portal.base import PortalClosed
from actors.portal.blocking_portal import Portal

__all__ = ["AsyncioPortal", "Portal", "PortalClosed", "in_asyncio"]
