"""Tests for the memory use of a blocking client that polls for a long time."""

import gc
import tracemalloc
from collections.abc import Callable
from contextlib import suppress

from raftkv import Client
from tests.support.api.node import RestNode

POLLS = 300


def measure_retained_bytes(poll: Callable[[], object]) -> int:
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
        trace.size for trace in snapshot.filter_traces([tracemalloc.Filter(True, "*/raftkv/client/*")]).traces
    )


def test_empty_polls_do_not_leak_memory(node: RestNode) -> None:
    with (
        Client(node.url, learn=False) as client,
        client.watch(prefix="quiet/") as watch,
        client.view("quiet/") as view,
        client.partitions("jobs", 1, ttl=3600) as partitions,
    ):
        for poll in (lambda: watch.poll(0), lambda: view.changed(0), lambda: partitions.changed(0)):
            # The first polls open connections.
            assert min(measure_retained_bytes(poll) for _ in range(3)) < 20 * POLLS
