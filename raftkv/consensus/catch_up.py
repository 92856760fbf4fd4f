"""The leader's rule for which members are *catching up*.

A member is catching up if it needs a snapshot, or lacks an entry that was committed about five seconds ago.
It still replies to heartbeats and votes, but a majority that needs it commits nothing until it is done.

Status reports and the safety check of membership changes use this rule. Elections and commits don't. It keeps
no state, so a new leader can apply it as soon as a member has replied to its first probe.

A limit in entries would be too low for a busy cluster, and too high for an idle one.
"""

from collections.abc import Collection

from raftkv.consensus.core import RaftState
from raftkv.consensus.log import Log
from raftkv.consensus.progress import Progress, ReplicationMode
from raftkv.consensus.quorum import joint_majority_value
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index, Membership, NodeId

# Far more than pacing, a round trip and an fsync take. The alert RaftkvNodeBehind has the same threshold.
MAX_LAG_MS = 5_000


def find_members_catching_up(state: RaftState, leader: Leader) -> list[NodeId]:
    """Return the peers that are catching up, or will have to once they are reachable, sorted by id."""
    log = state.log
    commit_index = state.commit_index
    since_commit_ms = state.now_ms - max(leader.committed_at_ms, leader.since_ms)

    def lacks_old_entry(progress: Progress) -> bool:
        first_missing_index = Index(estimate_last_index(progress) + 1)
        if first_missing_index > commit_index:
            return False
        # Entries are committed about as far apart as they were appended. The entry's own age wouldn't do: it
        # includes the wait for the commit, and cluster time stops while nothing can be committed.
        between_commits_ms = _get_time_ms(log, commit_index) - _get_time_ms(log, first_missing_index)
        return between_commits_ms + since_commit_ms > MAX_LAG_MS

    return [
        peer
        for peer, progress in leader.progress.items()
        if needs_snapshot(progress, log) or lacks_old_entry(progress)
    ]


def needs_snapshot(progress: Progress, log: Log) -> bool:
    """Return whether a follower is being sent a snapshot, or waits for the next attempt."""
    return progress.mode is ReplicationMode.SNAPSHOT or progress.next_index <= log.boundary.index


def estimate_last_index(progress: Progress) -> Index:
    """Return how much of the leader's log a follower has. While probing, this assumes that the probe fits."""
    # NB: ``match_index`` starts at 0 in each term, however much the follower has.
    if progress.mode is ReplicationMode.REPLICATE:
        return progress.match_index
    return Index(progress.next_index - 1)


def find_awaited_voters(
    membership: Membership, reachable: Collection[NodeId], catching_up: Collection[NodeId]
) -> list[NodeId]:
    """Return the reachable voters that are catching up, if there is a quorum with them, but none without."""

    def is_quorum(nodes: Collection[NodeId]) -> bool:
        votes = {voter: int(voter in nodes) for voter in membership.all_voters}
        return bool(joint_majority_value(membership.voter_sets, votes))

    voters = [node for node in catching_up if node in reachable and node in membership.all_voters]
    if voters and is_quorum(reachable) and not is_quorum(set(reachable).difference(voters)):
        return voters
    return []


def _get_time_ms(log: Log, index: Index) -> int:
    """Return an entry's timestamp, or an upper bound if the entry is compacted."""
    return log.snapshot_meta_at(max(index, log.boundary.index)).time_ms
