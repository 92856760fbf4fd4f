"""Coverage probes: the names of rare events that a long simulation must reach.

The simulator counts an event with ``world.probes[name] += 1``. To find its exact condition, search for the
name, or for a part of it, because some names are built with f-strings. Other probes are log messages of the
nodes, which ``redirect_logs_to_trace`` counts.

A probe that is never hit means that its scenario went untested. ``find_missed_probes`` lists such probes.
"""

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, NoReturn

from structlog import DropEvent
from structlog.typing import EventDict

from raftkv.base.logs import redirect_logs
from raftkv.server.background import TASK_FAILED_MESSAGE
from raftkv.server.history import ARCHIVE_NAME
from raftkv.sim.faults.swarm import (
    BOOTSTRAP_FAULT,
    CORRUPT_SNAPSHOT_FAULT,
    DISK_REPLACEMENT_FAULTS,
    GRAY_FAILURE_TRIALS,
    GRAY_FAULTS,
    LOG_TAIL_FAULTS,
    MEMBER_CHANGE_FAULT,
    MINORITY_READS_FAULT,
    SLOW_MEMBER_TRIAL,
    THROTTLE_UPLINK,
)
from raftkv.sim.history.plan import HISTORY_FAULTS, TRANSIENT_FAULTS
from raftkv.sim.ttls.faults import TTL_FAULTS
from raftkv.sim.world.internals import get_running_loop_or_none
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.plan import FAULTS
from raftkv.sim.world.world import SimWorld

# Log messages that count as probes. Each must match the logged text exactly.
LOGGED_PROBES = frozenset(
    (
        "Cluster created",
        "Joined the new cluster",
        "Leadership not transferred",
        "Leadership transferred",
        "Removed an incomplete write from the end of the log: it was never acknowledged",
        "Replication paused until the snapshot is finished: the log is full",
        "Resuming snapshot",
        "Snapshot canceled",
        "Snapshot failed: the log grows until the next one",
        "Snapshot is corrupt: renamed it, taking a new one",
        "Snapshot is corrupt: renamed it, using an older one",
        "Snapshot taken",
    )
)

# The probes of ``HistorySimulation``, which tests access to the earlier versions of keys.
HISTORY_PROBES = (
    *(f"fault {kind}" for kind in (*HISTORY_FAULTS, *TRANSIENT_FAULTS)),
    "versions whole",  # a key's list of versions is complete
    "versions truncated",  # ... or lacks those before the start of the retained history
    "versions thinned",  # ... or lacks some that were evicted to save disk space
    "versions purged",  # ... or lacks some that were erased on request
    "rollback skipped a key: changed",
    "rollback skipped a key: gone",  # its old version is no longer available
    "data lost on a socket",  # the connection breaks, and the data never arrives
    "data late on a socket",  # the connection breaks, but the data still arrives afterwards
    "data delayed on a socket",  # the data is slow, but the connection stays intact
    "archive asked by a peer",  # a node queries another node's file of old key versions
    "clock set back",
    "cluster with a past joined",  # a cluster that already has history joins a sharded store
    "deleted keys listed",
    "diff complete",  # a diff between two points in time has the history of all its keys
    "diff with unknown keys",  # ... or lacks the history of some
    "diff with versions",  # ... and lists more than one version of a key
    "group with history removed",  # a group is one cluster of a sharded store
    "group with history restored",
    "history lost on all members",
    "key purged",
    "member knows the past",  # a member returns a complete diff from a retained point in time
    "member with history replaced",
    "members compared",  # several members' responses to one history query are compared
    "moment after a jump of clocks",  # a request by time is checked although clocks jumped earlier
    "past read by moment",  # keys are read as of an earlier point in time
    "past read by revision",  # ... or as of an earlier revision
    "past watched",  # a watch replays old versions
    "prefix erased",
    "rollback wrote keys",
    "watch forwarded",
)

_FAULT_KINDS = (
    *FAULTS,
    *GRAY_FAULTS,
    *DISK_REPLACEMENT_FAULTS,
    *LOG_TAIL_FAULTS,
    BOOTSTRAP_FAULT,
    MEMBER_CHANGE_FAULT,
    CORRUPT_SNAPSHOT_FAULT,
    MINORITY_READS_FAULT,
    THROTTLE_UPLINK,
    *TTL_FAULTS,
)
_OPERATOR_REQUESTS = ("membership change", "compaction", "snapshot", "transfer")
_COMMAND_REJECTIONS = (
    "lease_exists",
    "no_such_key",
    "no_such_lease",
    "no_ttl",
    "not_a_number",
    "not_comparable",
    "out_of_bounds",
    "too_costly",
)

# All probes, in the order in which ``raftkv simulate`` prints them.
PROBES = (
    *HISTORY_PROBES,
    *(f"fault {kind}" for kind in _FAULT_KINDS),
    "fault compact",  # the key history is compacted
    "fault stale_leader",  # a leader is replaced without noticing
    "fault strike_in_slice",  # a crash or snapshot request is set to interrupt a large command
    "fault tight_disk",  # a disk shrinks, so that the node's own files fill it
    "crash between slices",  # a large command is applied incrementally, in slices
    "snapshot requested between slices",
    # A trial tests one gray failure, such as a hung disk, after the random faults have ended.
    *(f"trial {kind}" for kind in (*GRAY_FAILURE_TRIALS, SLOW_MEMBER_TRIAL, THROTTLE_UPLINK)),
    "leader with a throttled uplink replaced",
    *sorted(LOGGED_PROBES),
    *(f"{request} answered" for request in _OPERATOR_REQUESTS),
    *(f"{request} refused" for request in _OPERATOR_REQUESTS),
    *(f"rejected: {reason}" for reason in _COMMAND_REJECTIONS),
    "PreVote refused",
    "TimeoutNow ignored",
    "TimeoutNow sent",
    "append refused",
    "batch proposed to a follower",
    "command postponed",  # it must be proposed again, because its log entry did too much work
    "commit index known from before a restart",
    "condition refused",  # a conditional write fails
    "conflicting suffix cut",
    "connection lost with notice",  # at least one end learns of the loss
    "connection lost without notice",
    "connection refused",  # by the host of a stopped node
    "copy from before a known start",  # a node's disk is replaced with a copy that predates a restart
    "copy from before an acknowledgement",  # ... or with a copy that lacks acknowledged entries
    "damage refused",  # a node doesn't start, because its data is corrupt
    "damage repaired",
    "disk failure stopped a node",
    "duplicate batch dropped",
    "entry confirmed by all",  # all members confirm in time that they have applied an entry
    "entry not confirmed by all",
    "fault after an election or commit",
    "fault during a snapshot",
    "initial member ended before it joined",
    "initial member lost its disk",
    "frame dropped by partition",  # a frame is a batch of messages between nodes
    "frame duplicated",
    "heartbeat copied",
    "frame encoded",  # it passes through the real codec
    "frame lost",
    "frame overtaken",  # frames arrive out of order
    "installed snapshot sent on",  # relayed to another node
    "late copy rejected",  # a duplicate request arrives after its idempotency key was released
    "leader replaced",
    "leader with a full disk replaced",
    "leader with a hung disk needed",  # no other node can be elected
    "leader with a hung disk replaced",
    "lease ended",  # a client's lease expires
    "lease read requested",  # a read asks to rely on the leader's lease instead of a quorum
    "link full",  # too many frames are in flight between two nodes
    "log left room for a snapshot",  # a log write waits, to keep disk space free for a snapshot
    "log lost its end after a crash",
    "log lost its end after a graceful shutdown",
    "log used without its snapshot",  # a node starts from its log, because its snapshot is corrupt
    "lost disk rejected",  # a node can't join, for example because its disk was replaced
    "member outside the core recovered",  # the core is the majority of nodes that is healed first
    "member replaced",
    "member replaced after the faults",
    "members changed",
    "history compacted",
    "history read",
    "listing continued",  # a later page is read at the revision of an earlier listing
    "read at a follower of a stale leader",
    "read at a learner of a stale leader",
    "read confirmed late",  # it takes longer than the resend interval
    "read granted",  # the leader confirms the index at which a read may be served
    "read under the lease",  # the leader serves a read without contacting a quorum
    "rejected by a majority",  # most voters reject a node whose disk was replaced
    "request not applied",
    "request unknown",  # a request fails, and may or may not have been applied
    "restart",
    "rolling restart completed",
    "room made on a full disk",
    "segment begun",  # a segment is one file of the write-ahead log
    "segment dropped",
    "slot accepted",  # by a Paxos acceptor
    "snapshot installed",
    "snapshot matched the log",  # it is declined, because the receiver has its last entry
    "snapshot not needed",  # ... or has even committed that entry
    "snapshot offered during another",
    "stale-term stream refused",  # a snapshot transfer from a deposed leader
    "start failed on a bad disk",
    "start from a snapshot",
    "stopped gracefully",
    "stopped with pending requests",
    "stream cut in the middle",  # a snapshot transfer is interrupted
    "idempotency key of another request refused",
    "idempotency key repeated",
    "transfer completed",  # a leadership transfer
    "unsynced batch survived",  # a node recovers a write that wasn't synced before its crash
    "vote refused",
    "watch compacted",  # the changes that a watch needs have been compacted
    "watch resumed elsewhere",
)


def find_missed_probes(hit_counts: Mapping[str, int]) -> list[str]:
    """Return the probes that were never hit, given the hit count of each probe."""
    return [name for name in PROBES if not hit_counts.get(name)]


def redirect_logs_to_trace(world: SimWorld) -> AbstractContextManager[None]:
    """Return a context manager that redirects log messages to the trace, and counts the logged probes."""

    def record_event(_logger: Any, level: str, fields: EventDict) -> NoReturn:
        """Trace a message unless its level is debug. As a structlog processor, suppress all output."""
        if level != "debug":
            message = fields.pop("event")
            fields.pop("exc_info", None)
            if str(fields.get("file")).endswith(ARCHIVE_NAME):
                # The archive's directory differs from run to run, so it must not be in the trace.
                fields["file"] = ARCHIVE_NAME
            loop = get_running_loop_or_none()
            source = loop.name if isinstance(loop, VirtualLoop) else "a thread"
            world.trace(
                " ".join([f"{source}: {message}", *(f"{key}={value}" for key, value in fields.items())])
            )
            if message in LOGGED_PROBES:
                world.probes[message] += 1
            if message == TASK_FAILED_MESSAGE and (error := sys.exception()) is not None:
                # A real node would continue, but a failed task is a bug.
                world.fail(error)
        raise DropEvent

    return redirect_logs(record_event)
