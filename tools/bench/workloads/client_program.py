"""Print the operations per second of a client: ``client_program.py URL OPERATION CALLERS SECONDS``.

CALLERS is ``one``, ``threads`` or ``tasks``.

Each build runs this file with its own Python, so it must import nothing from ``tools``.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

import raftkv

BUYERS = 200
CONTENDERS = 16
JOBS_PER_PUT = 100
STOCK = 10**9
TTL_S = 10
THREADS = 16
TASKS = 50
VALUE = b"x" * 64


def measure_in_threads(action: Callable[[], object], callers: str, seconds: float) -> float:
    """Measure actions per second, in one thread or in ``THREADS`` threads."""

    def repeat(_: int) -> int:
        count = 0
        while time.perf_counter() - started_s < seconds:
            action()
            count += 1
        return count

    action()
    threads = THREADS if callers == "threads" else 1
    started_s = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(repeat, range(threads))) / (time.perf_counter() - started_s)


async def measure_in_tasks(action: Callable[[], Awaitable[object]], tasks: int, seconds: float) -> float:
    """Measure actions per second in concurrent tasks."""

    async def repeat() -> int:
        count = 0
        while time.perf_counter() - started_s < seconds:
            await action()
            count += 1
        return count

    await action()
    started_s = time.perf_counter()
    counts = await asyncio.gather(*(repeat() for _ in range(tasks)))
    return sum(counts) / (time.perf_counter() - started_s)


async def measure_async_client(url: str, operation: str, seconds: float) -> float:
    async def lock() -> None:
        async with client.lock("wanted", ttl=TTL_S):
            pass

    async with raftkv.AsyncClient(url) as client:
        actions: dict[str, Callable[[], Awaitable[object]]] = {
            "get": lambda: client.get("key"),
            "put": lambda: client.put("key", VALUE),
            "lock": lock,
            "increment": lambda: client.increment("stock", -1),
            "buy": lambda: client.increment("stock", -1, min=0),
        }
        await actions["put"]()
        if operation in ("increment", "buy"):
            await client.put("stock", str(STOCK))
        tasks = {"lock": CONTENDERS, "increment": BUYERS, "buy": BUYERS}.get(operation, TASKS)
        return await measure_in_tasks(actions[operation], tasks, seconds)


def measure(url: str, operation: str, callers: str, seconds: float) -> float:
    def lock() -> None:
        with client.lock("alone", ttl=TTL_S):
            pass

    if callers == "tasks":
        return asyncio.run(measure_async_client(url, operation, seconds))
    with raftkv.Client(url) as client:
        actions: dict[str, Callable[[], object]] = {
            "get": lambda: client.get("key"),
            "put": lambda: client.put("key", VALUE),
            "lock": lock,
            "put_many": lambda: client.queue("enqueued").put_many([VALUE] * JOBS_PER_PUT),
        }
        actions["put"]()
        return measure_in_threads(actions[operation], callers, seconds)


if __name__ == "__main__":
    sys.stdout.write(f"{measure(sys.argv[1], sys.argv[2], sys.argv[3], float(sys.argv[4]))}\n")
