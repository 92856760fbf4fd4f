"""Safeguards by which a node recovers from a lack of disk space, taken out. See ``table.py``."""

from __future__ import annotations

from typing import Any

from raftkv.consensus.fitness import Fitness
from raftkv.consensus.types import Limits
from raftkv.kv.commands.commands import Compact, UserCommand
from raftkv.kv.commands.operations import DeleteRange, Put
from raftkv.server.monitors import disk_space as disk_space_module
from raftkv.server.monitors.disk_space import DiskSpace
from raftkv.sim.node.server import SimServer
from raftkv.storage.files import Space
from tools.mutants.cluster import ScriptedCluster, checked_scenario
from tools.mutants.mutant import Mutant, Patch

DISK_BYTES = 1_000_000
VALUE_BYTES = 20_000

# A follower's disk may lag behind its memory by this much.
_WINDOW = Limits(max_inflight_bytes=2 * VALUE_BYTES)


def execute(cluster: ScriptedCluster, command: UserCommand) -> Any:
    return cluster.call(cluster.leader, lambda db, deadline: db.execute(command, deadline=deadline))


def overfill(cluster: ScriptedCluster) -> SimServer:
    """Give a follower a small disk, and write more keys than it holds. Returns that follower."""
    small = cluster.follower
    small.kill()
    small.files.shrink(DISK_BYTES)
    small.start()
    cluster.converge(cluster.nodes)
    for number in range(DISK_BYTES // VALUE_BYTES + 10):
        key = b"%03d" % number
        execute(cluster, Put(key, key.ljust(VALUE_BYTES)))
        cluster.wait(50)
    cluster.wait(1_000)
    assert small.node is not None
    assert small.node.service.lack_of_space, f"the log of {small.name} doesn't wait for space"
    return small


def _delete_and_recover(cluster: ScriptedCluster, kept_keys: int) -> None:
    deleted = execute(cluster, DeleteRange(b"%03d" % kept_keys, None))
    execute(cluster, Compact(deleted.revision))
    cluster.until_healthy(lambda: cluster.nodes)


@checked_scenario(limits=_WINDOW)
def keys_of_a_full_member_are_deleted(cluster: ScriptedCluster) -> None:
    """A member's own log fills its disk. It must recover, even if a fifth of the disk stays in use."""
    small = overfill(cluster)
    for _ in range(2):
        small.kill()
        small.start()
        cluster.wait(1_000)
    _delete_and_recover(cluster, kept_keys=10)


@checked_scenario(limits=_WINDOW)
def full_member_is_needed(cluster: ScriptedCluster) -> None:
    """The log of a member takes all that it may, because another member is down. It must still restart, and
    recover once all keys are deleted.
    """
    small = overfill(cluster)
    [other] = (each for each in cluster.nodes if each is not small and not each.leads)
    other.kill()
    cluster.wait(5_000)
    assert small.files.free_bytes < 4 * VALUE_BYTES, f"{small.name} is needed, but leaves its disk half empty"
    other.start()
    small.kill()
    small.start()
    cluster.wait(1_000)
    _delete_and_recover(cluster, kept_keys=0)


@checked_scenario()
def disk_is_full_for_a_moment(cluster: ScriptedCluster) -> None:
    """Another program fills the leader's disk, and frees it again."""
    full = cluster.leader
    full.files.fill(0)
    cluster.wait_until(lambda: not full.leads, f"{full.name} leads with a full disk")
    full.files.empty()
    cluster.until_healthy(lambda: cluster.nodes)


def _no_room_left(self: DiskSpace, space: Space, reserve_bytes: int) -> int:
    return space.free_bytes + reserve_bytes


def _reasons_stay() -> Patch:
    original = Fitness.avoid

    def avoid(self: Fitness, source: str, reason: str | None) -> None:
        if reason is not None:
            original(self, source, reason)

    return Fitness, "avoid", avoid


ALL = (
    Mutant(
        "the log leaves no room for a snapshot",
        ((DiskSpace, "_log_room_bytes", _no_room_left),),
        scenario=keys_of_a_full_member_are_deleted,
    ),
    Mutant(
        "a member with a full disk gets no snapshot",
        ((DiskSpace, "_is_relieved_by_snapshot", lambda self, view: False),),
        scenario=keys_of_a_full_member_are_deleted,
    ),
    Mutant(
        "a member that is needed keeps its disk space",
        ((DiskSpace, "_is_needed", lambda self: False),),
        scenario=full_member_is_needed,
    ),
    Mutant(
        "a shortage of space never ends",
        ((disk_space_module, "_RECOVERY_FACTOR", float("inf")),),
        scenario=disk_is_full_for_a_moment,
    ),
    Mutant(
        "a node never leads again after a shortage", (_reasons_stay(),), scenario=disk_is_full_for_a_moment
    ),
)
