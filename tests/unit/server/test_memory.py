"""Tests for detecting a node's memory limit, and keeping the store, history and log within it."""

import asyncio
import gc
import resource
import tracemalloc
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.config import parse_cluster_members
from raftkv.consensus.types import Index, Learner, Membership, NodeId
from raftkv.database.types import Quota
from raftkv.errors import Overloaded, QuotaExceeded
from raftkv.protocol.quota import KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES
from raftkv.replica.interfaces import PeerView
from raftkv.server.host import memory
from raftkv.server.housekeeping import LeaderHousekeeper
from raftkv.server.monitors.memory import (
    MemoryMonitor,
    members_blocking_writes,
)
from raftkv.server.os_environment import build_api_limits
from raftkv.state_machine.commands.operations import Delete, Put
from raftkv.state_machine.engine.machine import KvMachine
from tests.support.api.node import FakeService
from tests.support.server.standalone_node import StandaloneNode, make_config, standalone_node
from tests.support.state_machine.harness import StateMachineHarness
from tests.support.virtual_time import advance, deadline_after
from tools.harness.encoded import encode_batch_command, encode_compact, encode_put, encode_tick
from tools.harness.waiting import until

MIB = 1 << 20
NO_PEERS: Any = SimpleNamespace(get_peer_views=list)
V2 = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw"
V1 = "40 36 0:36 {} /cg/memory rw - cgroup cgroup rw,memory"


@pytest.mark.parametrize(
    ("groups", "mounts", "files", "found"),
    [
        ("0::/", V2, {"memory.max": "500"}, 500),
        ("0::/", V2, {"memory.max": "max", "memory.high": "max"}, None),
        ("0::/a/b", V2, {"a/b/memory.max": "900", "a/memory.max": "700", "c/memory.max": "1"}, 700),
        ("0::/a", V2, {"a/memory.max": "900", "a/memory.high": "800"}, 800),
        ("4:memory:/a\n1:cpu:/b\n0::/", V1.format("/"), {"memory/a/memory.limit_in_bytes": "600"}, 600),
        ("4:cpu,memory:/docker/x", V1.format("/docker/x"), {"memory/memory.limit_in_bytes": "400"}, 400),
    ],
    ids=["container", "unlimited", "parent", "throttled", "version 1", "container of version 1"],
)
def test_lowest_cgroup_v1_or_v2_memory_limit_is_detected(
    tmp_path: Path, groups: str, mounts: str, files: dict[str, str], found: int | None
) -> None:
    texts = {"proc/self/cgroup": groups, "proc/self/mountinfo": f"1 0 8:1 / / rw - ext4 sda rw\n{mounts}"}
    for name, text in (texts | {f"cg/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert (
        min(
            (size for size, source in memory.detect_memory_limits(tmp_path) if source == "cgroup"),
            default=None,
        )
        == found
    )


def test_memory_limits_are_derived_from_ulimits_and_machine_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1000 * MIB, resource.RLIM_INFINITY))
    limits = {source: size for size, source in memory.detect_memory_limits(tmp_path)}
    assert limits.pop("machine") > 0
    assert limits == {"ulimit -d": 936 * MIB, "ulimit -v": 250 * MIB}


def test_api_buffer_limit_scales_with_node_memory(tmp_path: Path) -> None:
    sizes = [build_api_limits(make_config(tmp_path), mib * MIB).max_buffer_bytes for mib in (100, 576, 9000)]
    assert sizes == [6 * MIB, 20 * MIB, 256 * MIB]


@pytest.mark.slow
@pytest.mark.parametrize("ttl_ms", [0, 60_000])
def test_memory_estimate_for_tiny_keys_is_between_one_and_two_times_actual(ttl_ms: int) -> None:
    harness = StateMachineHarness()
    store = harness.machine.store
    leases = harness.machine.leases
    tracemalloc.start()
    try:
        for first in range(0, 3_000, 100):
            puts = [encode_put(b"%d" % number, b"", ttl_ms=ttl_ms) for number in range(first, first + 100)]
            harness.execute(encode_batch_command(puts))
        for command in (encode_compact(store.revision), *[encode_tick()] * 5):
            harness.execute(command)
        harness.log.clear()
        gc.collect()  # Python keeps freed tuples
        used_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(store) == 3_000
    assert (
        used_bytes
        < store.size_bytes + KEY_OVERHEAD_BYTES * len(store) + LEASE_OVERHEAD_BYTES * len(leases)
        < 2 * used_bytes
    )


def test_restored_store_and_history_share_one_copy_of_stored_value() -> None:
    harness = StateMachineHarness()
    machine = KvMachine()
    harness.execute(encode_put(b"k", b"value"))
    restoring = machine.create_restorer()
    for chunk in harness.machine.export():
        restoring.feed(chunk)
    restoring.finish()
    assert machine.store.get_row(b"k") is next(machine.store.changes_since(0))[3]


def create_monitor(node: StandaloneNode, memory_bytes: int, *peers: PeerView) -> MemoryMonitor:
    network: Any = SimpleNamespace(get_peer_views=lambda: peers)
    core = replace(node.core, network=network, memory_bytes=memory_bytes)
    monitor = MemoryMonitor(core, node.snapshots, LeaderHousekeeper(core))
    monitor.update_limits()
    return monitor


@pytest.mark.parametrize(
    ("quota_bytes", "wanted"), [(0, Quota(MIB, "n1", KEY_OVERHEAD_BYTES)), (77, Quota(77))]
)
async def test_quota_option_overrides_memory_based_default(
    tmp_path: Path, quota_bytes: int, wanted: Quota
) -> None:
    async with standalone_node(tmp_path, quota_bytes=quota_bytes) as node:
        await node.put("k")
        assert create_monitor(node, 16 * MIB).quota == wanted


async def test_history_is_trimmed_to_its_memory_share(tmp_path: Path) -> None:
    async with standalone_node(tmp_path) as node:
        await node.put_keys(1, 10, 300_000)
        housekeeping = LeaderHousekeeper(node.core)
        history = node.machine.store.history
        MemoryMonitor(
            replace(node.core, memory_bytes=96 * MIB, network=NO_PEERS), node.snapshots, housekeeping
        ).update_limits()
        running = asyncio.create_task(housekeeping.run(0.01))
        await until(lambda: history.compacted_revision)
        running.cancel()
        assert len(history) == 3  # a MiB


async def test_log_over_memory_limit_is_reported_as_full_until_snapshot_completes(tmp_path: Path) -> None:
    async with standalone_node(tmp_path) as node:
        node.worker.pause()
        monitor = create_monitor(node, 24 * MIB)  # a MiB for the log
        await node.put_keys(1, 4, 100_000)
        assert node.snapshots.is_taking_snapshot
        assert monitor.status_fields() == {}
        await node.put_keys(5, 14, 100_000)
        monitor.refresh_usage()
        assert monitor.status_fields() == {"log_at_limit": True, "log_full": True}
        assert monitor.quota.blocking_members_text == "n1 (the leader)"
        assert not node.replica.node.is_replication_paused
        assert not node.replica.node.unhealthy_reason, "under heavy load, leadership would move all the time"
        node.worker.resume()
        await until(lambda: not node.snapshots.is_taking_snapshot)
        monitor.update_limits()
        assert (monitor.status_fields(), monitor.quota.blocking_members_text) == ({}, "")


@pytest.mark.parametrize(
    ("connected", "age_ms", "waits"), [(True, 0, True), (False, 0, False), (True, 9e3, False)]
)
async def test_peer_with_full_log_blocks_writes_only_if_connected_with_recent_status(
    tmp_path: Path, connected: bool, age_ms: float, waits: bool
) -> None:
    async with standalone_node(
        tmp_path, cluster=parse_cluster_members("n1=127.0.0.1:2,n2=127.0.0.1:3")
    ) as node:
        peer = PeerView(NodeId("n2"), "a:1", connected, None, {"log_at_limit": True}, age_ms)
        assert bool(create_monitor(node, 0, peer).quota.blocking_members_text) == waits


# "asks" is a member that believes that the majority needs it.
REPORTS: dict[str, dict[str, int]] = {
    "room": {"last_index": 7},
    "behind": {"last_index": 6},
    "full": {"log_at_limit": True},
    "asks": {"log_at_limit": True, "log_full": True},
}
THREE = Membership.from_voters("n1", "n2", "n3")
WITH_LEARNER = Membership(THREE.voters, learners=(Learner(NodeId("n4"), promote=False),))
JOINT = Membership((NodeId("n1"), NodeId("n4"), NodeId("n5")), outgoing=THREE.voters)
NEEDED = "needed for a majority"


@pytest.mark.parametrize(
    ("membership", "states", "awaited"),
    [
        (THREE, "room room room", {}),
        (THREE, "room room full", {}),
        (THREE, "room room asks", {}),
        (THREE, "full room room", {"n1": "the leader"}),
        (THREE, "room full full", {"n2": NEEDED, "n3": NEEDED}),
        (THREE, "room away full", {"n3": NEEDED}),
        (THREE, "away away full", {}),
        (THREE, "room behind full", {"n3": NEEDED}),
        (THREE, "room behind behind", {}),
        (WITH_LEARNER, "room room full full", {}),
        (WITH_LEARNER, "room full full room", {"n2": NEEDED, "n3": NEEDED}),
        (WITH_LEARNER, "room away full full", {"n3": NEEDED}),
        (JOINT, "room room full room full", {}),
        (JOINT, "room full full room room", {"n2": NEEDED, "n3": NEEDED}),
        (JOINT, "room room room full full", {"n4": NEEDED, "n5": NEEDED}),
    ],
)
def test_only_full_log_of_leader_or_of_member_needed_for_quorum_blocks_writes(
    membership: Membership, states: str, awaited: dict[str, str]
) -> None:
    numbered = enumerate(states.split(), start=1)
    reports = {NodeId(f"n{number}"): REPORTS[state] for number, state in numbered if state != "away"}
    assert members_blocking_writes(membership, NodeId("n1"), reports, Index(7)) == awaited


async def test_full_log_blocks_puts_but_not_deletes() -> None:
    database = FakeService(quota_bytes=1000).database
    database.quota.blocking_members_text = "n1 (the leader)"
    with pytest.raises(Overloaded, match=r"faster than n1 \(the leader\) can take snapshots"):
        await database.execute(Put(b"k", b"v"), deadline=deadline_after(1000))
    await database.execute(Delete(b"k"), deadline=deadline_after(1000))
    waiting = asyncio.ensure_future(database.execute(Put(b"k", b"v"), deadline=deadline_after(1000)))
    await advance(300)
    assert not waiting.done()
    database.quota.blocking_members_text = ""
    assert (await waiting).version == 1
    database.quota.overhead_bytes = 990
    with pytest.raises(QuotaExceeded):
        await database.execute(Put(b"k", b"v"), deadline=deadline_after(1000))


@pytest.mark.parametrize(("memory_bytes", "cache_bytes"), [(192 * MIB, MIB), (1 << 40, 32 * MIB)])
async def test_range_cache_gets_share_of_memory_budget(
    tmp_path: Path, memory_bytes: int, cache_bytes: int
) -> None:
    async with standalone_node(tmp_path) as node:
        create_monitor(node, memory_bytes)
        assert node.machine.store.max_range_cache_bytes == cache_bytes
