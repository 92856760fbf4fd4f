"""Functions for schedules to call, which aren't tasks."""

import multiprocessing
import signal

from raftkv.contrib.django import client


def count() -> None:
    client.increment("calls")


def end_children() -> None:
    children = [multiprocessing.get_context("fork").Process(target=signal.pause) for _ in range(5)]
    for child in children:
        child.start()
        child.terminate()
        child.join()
    client.put("exit codes", [child.exitcode for child in children])


async def coroutine() -> None:
    pass
