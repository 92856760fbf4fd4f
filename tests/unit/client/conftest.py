"""Fixtures for client tests: a virtual clock, a REST node, and a client for that node."""

from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from raftkv import AsyncClient
from raftkv.client.calls import leases
from raftkv.client.locks import spare_leases
from raftkv.client.queues import worker_lease
from raftkv.client.recipes import partitions
from raftkv.client.runtime import suspends
from raftkv.client.schedules import clock as cluster_clock
from raftkv.client.schedules import schedule
from tests.support.api.node import RestNode
from tests.support.client.account import account  # noqa: F401
from tests.support.client.node import REALISTIC_LIMITS, running_cluster_clock
from tests.support.virtual_time import MemoryLoop
from tools.harness.waiting import DEADLINE_S

_EPOCH_S = 1_800_000_000


@pytest.fixture(autouse=True)
def clock(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Replace ``time`` in the client modules that read system clocks instead of the event loop's clock.

    Increase ``suspended_s`` to simulate a system suspend, during which the monotonic clock doesn't advance.
    """
    clock = SimpleNamespace(
        suspended_s=0.0,
        monotonic=loop.time,
        time=lambda: _EPOCH_S + clock.monotonic() + clock.suspended_s,
        clock_gettime=lambda _: clock.monotonic() + clock.suspended_s,
        CLOCK_BOOTTIME=None,
        CLOCK_MONOTONIC_RAW=None,
    )
    for module in (cluster_clock, worker_lease, leases, partitions, schedule, spare_leases, suspends):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
async def node(loop: MemoryLoop) -> AsyncIterator[RestNode]:
    # Lease timers run forever, so the loop can't detect a hung test.
    loop.world.call_later(DEADLINE_S * 1000, lambda: pytest.fail(f"It still waits after {DEADLINE_S:g} s"))
    async with RestNode(loop, REALISTIC_LIMITS) as node, running_cluster_clock(node.service):
        yield node


@pytest.fixture
async def client(node: RestNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url, learn=False) as client:
        yield client
