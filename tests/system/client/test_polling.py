"""A blocking client that polls for weeks keeps nothing of the polls that found nothing."""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable
from contextlib import suppress

from raftkv import Client
from tests.support.api.node import RestNode

POLLS = 300


def kept_bytes(poll: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        for _ in range(POLLS):
            with suppress(TimeoutError):
                poll()
        gc.collect()
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    return sum(
        each.size for each in snapshot.filter_traces([tracemalloc.Filter(True, "*/raftkv/client/*")]).traces
    )


def test_polls_leave_nothing_behind(node: RestNode) -> None:
    with (
        Client(node.url, learn=False) as client,
        client.watch(prefix="quiet/") as watch,
        client.view("quiet/") as view,
        client.partitions("jobs", 1, ttl=3600) as partitions,
    ):
        for poll in (lambda: watch.poll(0), lambda: view.changed(0), lambda: partitions.changed(0)):
            # The first polls open connections.
            assert min(kept_bytes(poll) for _ in range(3)) < 20 * POLLS
