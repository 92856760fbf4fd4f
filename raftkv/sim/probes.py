"""Coverage probes: the names of rare events that a long simulation must reach.

The simulator counts an event with ``world.probes[name] += 1``, so search for a name to find its exact
condition. A probe that is never hit means that its scenario went untested; ``find_missed_probes`` lists such
probes. Some probes are log messages of the nodes, which ``redirect_logs_to_trace`` counts.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any, NoReturn

from structlog import DropEvent
from structlog.typing import EventDict

from raftkv.base.logs import redirect_logs
from raftkv.server.background import TASK_FAILED_MESSAGE
from raftkv.server.monitors.history import ARCHIVE_NAME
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
)
from raftkv.sim.history.plan import HISTORY_FAULTS, TRANSIENT_FAULTS
from raftkv.sim.world.internals import running_loop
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
        "Snapshot canceled",
        "Snapshot failed: the log grows until the next one",
        "Snapshot is damaged: renamed it, taking a new one",
        "Snapshot is damaged: renamed it, using an older one",
        "Snapshot taken",
    )
)

# The probes of ``HistorySimulation``. In these names, the "past" is the earlier versions of keys, an
# "archive" is the file in which a node stores them, a "moment" is a point in time, and a "group" is one
# cluster of a sharded store.
HISTORY_PROBES = (
    *(f"fault {kind}" for kind in (*HISTORY_FAULTS, *TRANSIENT_FAULTS)),
    *(f"versions {state}" for state in ("whole", "cut off", "thinned", "purged")),
    *(f"rollback skipped a key: {reason}" for reason in ("changed", "gone")),
    *(f"data {fault} on a socket" for fault in ("lost", "late", "delayed")),
    "archive asked by a peer",
    "clock set back",
    "cluster with a past joined",
    "deleted keys listed",
    "diff complete",
    "diff with unknown keys",
    "group with history removed",
    "group with history restored",
    "history lost on all members",
    "key purged",
    "member knows the past",
    "member with history replaced",
    "members compared",
    "moment after a jump of clocks",
    "past read by moment",
    "past read by revision",
    "past watched",
    "rollback wrote keys",
    "watch forwarded",
)

# All probes. In these names:
#
# - a "slice" is one part of a large command that is applied incrementally;
# - a "trial" tests a gray failure, such as a hung disk, after the random faults have ended;
# - the "core" is the majority of nodes that is healed first;
# - a "frame" is a message between nodes, a "stream" is a snapshot transfer, and a "segment" is a log file.
PROBES = (
    *HISTORY_PROBES,
    *(
        f"fault {kind}"
        for kind in (
            *FAULTS,
            *GRAY_FAULTS,
            *DISK_REPLACEMENT_FAULTS,
            *LOG_TAIL_FAULTS,
            BOOTSTRAP_FAULT,
            MEMBER_CHANGE_FAULT,
            CORRUPT_SNAPSHOT_FAULT,
            MINORITY_READS_FAULT,
        )
    ),
    *("fault compact", "fault stale_leader", "fault strike_in_slice", "fault tight_disk"),
    *("crash between slices", "snapshot requested between slices"),
    *(f"trial {kind}" for kind in (*GRAY_FAILURE_TRIALS, SLOW_MEMBER_TRIAL)),
    *sorted(LOGGED_PROBES),
    *(f"{request} answered" for request in ("change of members", "compaction", "snapshot", "transfer")),
    *(f"{request} refused" for request in ("change of members", "compaction", "snapshot", "transfer")),
    *(f"rejected: {reason}" for reason in ("lease_exists", "no_such_lease", "not_a_number", "too_costly")),
    "PreVote refused",
    "TimeoutNow ignored",
    "TimeoutNow sent",
    "append refused",
    "batch proposed to a follower",
    "command postponed",
    "condition refused",
    "conflicting suffix cut",
    "connection lost with notice",
    "connection lost without notice",
    "copy from before a known start",  # a node's disk is replaced with a copy that predates a restart
    "copy from before an acknowledgement",  # ... or with a copy that lacks acknowledged entries
    "damage refused",  # a node doesn't start, because its data is corrupt
    "damage repaired",
    "disk failure stopped a node",
    "duplicate batch dropped",
    "entry confirmed by all",
    "entry not confirmed by all",
    "fault after an election or commit",
    "fault during a snapshot",
    "initial member ended before it joined",
    "initial member lost its disk",
    "frame cut off",
    "frame duplicated",
    "frame encoded",
    "frame lost",
    "frame overtaken",
    "installed snapshot sent on",  # relayed to another node
    "late copy rejected",  # a duplicate request arrives after its idempotency key was released
    "leader replaced",
    "leader with a full disk replaced",
    "leader with a hung disk needed",  # no other node can be elected
    "leader with a hung disk replaced",
    "lease ended",
    "lease read requested",
    "link full",
    "log left room for a snapshot",
    "log lost its end after a crash",
    "log lost its end after an orderly stop",
    "log used without its snapshot",
    "lost disk rejected",
    "member outside the core recovered",
    "member replaced",
    "member replaced after the faults",
    "members changed",
    "history compacted",
    "history read",
    "read at a follower of a stale leader",
    "read at a learner of a stale leader",
    "read confirmed late",
    "read granted",
    "read under the lease",
    "rejected by a majority",  # most voters reject a node whose disk was replaced
    "request not applied",
    "request unknown",
    "restart",
    "rolling restart completed",
    "room made on a full disk",
    "segment begun",
    "segment dropped",
    "slot accepted",  # by a Paxos acceptor
    "snapshot installed",
    "snapshot matched the log",
    "snapshot not needed",
    "snapshot offered during another",
    "stale-term stream refused",
    "start failed on a bad disk",
    "start from a snapshot",
    "stopped gracefully",
    "stopped with pending requests",
    "stream cut in the middle",
    "idempotency key of another request refused",
    "idempotency key repeated",
    "transfer completed",
    "unsynced batch survived",
    "vote refused",
    "watch compacted",
    "watch resumed elsewhere",
)


def find_missed_probes(probes: Mapping[str, int]) -> list[str]:
    """Return the probes that were never hit, given the hit count of each probe."""
    return [name for name in PROBES if not probes.get(name)]


def redirect_logs_to_trace(world: SimWorld) -> AbstractContextManager[None]:
    """Return a context manager that redirects log messages to the trace, and counts the logged probes."""

    def record_event(_logger: Any, level: str, values: EventDict) -> NoReturn:
        """Act as a structlog processor that traces each message, and then drops it."""
        if level != "debug":
            event = values.pop("event")
            values.pop("exc_info", None)
            if str(values.get("file")).endswith(ARCHIVE_NAME):
                # The archive's directory differs from run to run, so it must not be in the trace.
                values["file"] = ARCHIVE_NAME
            loop = running_loop()
            name = loop.name if isinstance(loop, VirtualLoop) else "a thread"
            world.trace(" ".join([f"{name}: {event}", *(f"{key}={value}" for key, value in values.items())]))
            if event in LOGGED_PROBES:
                world.probes[event] += 1
            if event == TASK_FAILED_MESSAGE and (error := sys.exception()) is not None:
                # A real node would continue, but a failed task is a bug.
                world.fail(error)
        raise DropEvent

    return redirect_logs(record_event)
