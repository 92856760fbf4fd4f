"""Send requests to the running instances of a service.

It watches the list of service_server.py's instances, and so learns of changes within milliseconds. While
raftkv has no quorum, the list doesn't change, and this program keeps using it.
"""

import asyncio
import random

import aiohttp

from raftkv import AsyncClient, Instance

PAUSE_S = 1.0


class Instances:
    """The running instances of a service."""

    def __init__(self, instances: tuple[Instance, ...]) -> None:
        self.instances = instances

    async def follow(self, client: AsyncClient, service: str) -> None:
        async for self.instances in client.follow_instances(service):
            print(f"{len(self.instances)} running", flush=True)


async def ask(session: aiohttp.ClientSession, instances: tuple[Instance, ...]) -> str:
    """Query a random instance. If it has just died, try the next one."""
    for instance in random.sample(instances, len(instances)):
        try:
            async with session.get(f"http://{instance.address}/") as response:
                response.raise_for_status()
                return await response.text()
        except aiohttp.ClientError, TimeoutError:
            continue
    return "no instance answered\n"


async def main() -> None:
    timeout = aiohttp.ClientTimeout(total=5)
    async with AsyncClient() as client, aiohttp.ClientSession(timeout=timeout) as session:
        running = Instances(await client.instances("hello"))
        following = asyncio.create_task(running.follow(client, "hello"))
        while not following.done():
            print(await ask(session, running.instances), end="", flush=True)
            await asyncio.sleep(PAUSE_S)
        following.result()  # raise the error that ended it


asyncio.run(main())
