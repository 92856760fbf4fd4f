"""The only sleep in the nemesis: for the duration of faults, and between the requests of a client.

Tests must not depend on it. To wait for a condition, poll it with a deadline.
"""

import asyncio


async def pause(seconds: float) -> None:
    await asyncio.sleep(seconds)
