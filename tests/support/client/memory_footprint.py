"""A measure of the memory that all clients in this process retain."""

import asyncio
import gc
from collections import deque


def count_client_objects() -> int:
    """Count the instances of client classes, the items in their container attributes, and all tasks."""
    gc.collect()
    size = len(asyncio.all_tasks())
    for instance in gc.get_objects():
        if str(type(instance).__module__).startswith("raftkv.client."):
            attributes = getattr(instance, "__dict__", {}).values()
            size += 1 + sum(
                len(value) for value in attributes if isinstance(value, list | dict | set | deque)
            )
    return size
