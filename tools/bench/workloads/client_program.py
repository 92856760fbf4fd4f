"""Print the operations per second of a client: ``client_program.py URL OPERATION SECONDS``.

Each build runs this file with its own Python, so it must import nothing from the tests.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable

import raftkv

CONTENDERS, TTL_S = 16, 10


def repeat(action: Callable[[], object], seconds: float) -> float:
    action()
    count, began_s = 0, time.perf_counter()
    while (took_s := time.perf_counter() - began_s) < seconds:
        action()
        count += 1
    return count / took_s


async def contend(url: str, seconds: float) -> float:
    async def work() -> int:
        count = 0
        while time.perf_counter() - began_s < seconds:
            async with client.lock("wanted", ttl=TTL_S):
                count += 1
        return count

    async with raftkv.AsyncClient(url) as client:
        await client.put("key", "x")
        began_s = time.perf_counter()
        counts = await asyncio.gather(*(work() for _ in range(CONTENDERS)))
        return sum(counts) / (time.perf_counter() - began_s)


def measure(url: str, operation: str, seconds: float) -> float:
    def lock() -> None:
        with client.lock("alone", ttl=TTL_S):
            pass

    if operation == "contend":
        return asyncio.run(contend(url, seconds))
    with raftkv.Client(url) as client:
        actions: dict[str, Callable[[], object]] = {
            "get": lambda: client.get("key"),
            "put": lambda: client.put("key", "x"),
            "lock": lock,
        }
        actions["put"]()
        return repeat(actions[operation], seconds)


if __name__ == "__main__":
    sys.stdout.write(f"{measure(sys.argv[1], sys.argv[2], float(sys.argv[3]))}\n")
