"""Helpers that format server-sent events for a ``StubNode``, and read them through a watch."""

import asyncio
from typing import Any

import msgspec

from raftkv import AsyncClient, Event
from tools.harness.waiting import DEADLINE_S


def format_change_event(event_id: str | None, revision: int, key: str, kind: str = "put", **more: Any) -> str:
    data = {"revision": revision, "key": key, **more}
    if kind == "put":
        data |= {"value": "v", "create_revision": 1, "mod_revision": revision, "version": 1}
    head = "" if event_id is None else f"id: {event_id}\n"
    return f"{head}event: {kind}\ndata: {msgspec.json.encode(data).decode()}\n\n"


def format_progress_event(revision: int) -> str:
    return f'id: {revision}\nevent: progress\ndata: {{"revision": {revision}}}\n\n'


async def read_watch_events(client: AsyncClient, count: int, **arguments: Any) -> list[Event]:
    events = []
    async with asyncio.timeout(DEADLINE_S), client.watch(**arguments) as watch:
        async for event in watch:
            events.append(event)
            if len(events) == count:
                break
    return events
