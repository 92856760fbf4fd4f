"""Measures what all clients of this process keep in memory."""

import asyncio
import gc
from collections import deque


def size_of_clients() -> int:
    """Counts the objects of the client's classes, the items in their attributes, and the tasks."""
    gc.collect()
    size = len(asyncio.all_tasks())
    for each in gc.get_objects():
        if str(type(each).__module__).startswith("raftkv.client."):
            held = getattr(each, "__dict__", {}).values()
            size += 1 + sum(len(one) for one in held if isinstance(one, list | dict | set | deque))
    return size
