"""All scopes. Each is small enough to be searched completely, and is built around one goal."""

from dataclasses import replace
from math import inf

from raftkv.consensus.messages import AppendEntries, LeaseGrant, Promise, RequestVote, TimeoutNow
from raftkv.consensus.roles import Candidate, Leader, PreCandidate
from raftkv.consensus.types import (
    MAX_NUMBER,
    AddLearner,
    Learner,
    Membership,
    NodeId,
    PromoteLearner,
    RaftLimits,
    RemoveMember,
)
from tools.explore.properties import History
from tools.explore.scope import Goal, Scope, Setup, Step
from tools.explore.server import Event

N1, N2, N3, N4 = map(NodeId, ("n1", "n2", "n3", "n4"))
ALL_ALGORITHMS = ("raft", "paxos", "zab")
ONE_ENTRY_PER_MESSAGE = RaftLimits(max_append_entries=1)
WITH_LEARNER = Membership((N1, N2, N3), learners=(Learner(N4),))
LEASE_MS = 100

# -- where the searches start ------------------------------------------------------------------------------

ELECTED = Setup(
    "n1 leads term 1, and all nodes have its no-op.",
    (("n1", Event("timeout"), "all"), ("n1", Event("heartbeat"), "all")),
)
UNREPLICATED = ELECTED.then(
    "n1 leads term 1. It has a client's write, which no other node has received.",
    ("n1", Event("write"), "n1"),
)
N3_LAGS = ELECTED.then(
    "n1 leads term 1. It has committed a client's write together with n2, but n3 hasn't received it.",
    ("n1", Event("write"), "n1 n2"),
)
DIVERGED = UNREPLICATED.then(
    "n1 led term 1, but was cut off before it could replicate a client's write. Meanwhile, n2 has won "
    "term 2, and has committed its no-op together with n3. Now the network works again.",
    ("n2", Event("timeout"), "n2 n3"),
)
N2_NEEDS_OLD_SNAPSHOT = ELECTED.then(
    "n1 has taken a snapshot, and has then committed a client's write together with n2. n2 has lost its "
    "whole log to corruption. n1 has restarted.",
    ("n1", Event("snapshot"), "n1"),
    ("n1", Event("write"), "n1 n2"),
    ("n2", Event("corruption", (0, True)), "n2"),
    ("n1", Event("restart"), "n1"),
)
N3_NEEDS_SNAPSHOT = N3_LAGS.then(
    "n1 leads term 1. It has committed a client's write together with n2, and has taken a snapshot. n3 "
    "hasn't received the write.",
    ("n1", Event("snapshot"), "n1"),
)
N1_HAS_LONGEST_LOG = UNREPLICATED.then(
    "n1 led term 1, but was cut off before it could replicate three writes. Meanwhile, n2 has won term 2, "
    "and has committed its no-op together with n3. Now the network works again.",
    ("n1", Event("write"), "n1"),
    ("n1", Event("write"), "n1"),
    ("n2", Event("timeout"), "n2 n3"),
)
ONLY_N2_IS_BOUND = ELECTED.then(
    "n1 leads term 1. Its first leases have expired, and only n2 has granted a new one.",
    *((name, Event("clock", LEASE_MS), "all") for name in ("n1", "n2", "n3")),
    ("n1", Event("write"), "all"),
    ("n1", Event("heartbeat"), "n1 n2"),
)
N4_WAS_DEMOTED = ELECTED.then(
    "n1 leads term 1. It has removed the voter n4, and added it again as a learner. n4 has a snapshot.",
    ("n1", Event("change", RemoveMember(N4)), "all"),
    ("n1", Event("heartbeat"), "all"),
    ("n1", Event("change", AddLearner(N4, "n4:7001", promote=False)), "all"),
    ("n1", Event("heartbeat"), "all"),
    ("n4", Event("snapshot"), "n4"),
)

# -- what the searches must reach --------------------------------------------------------------------------


def _get_message(step: Step) -> object:
    return step.event.argument.message if step.event.kind == "receive" else None


def _second_candidate_asks(step: Step, history: History) -> bool:
    if not isinstance(_get_message(step), RequestVote):
        return False
    voter = step.before.node
    request = step.event.argument
    return request.term == voter.current_term and voter.voted_for not in (None, voter.node_id, request.sender)


def _log_is_truncated(step: Step, history: History) -> bool:
    return (
        step.event.kind == "receive"
        and step.after.node.log.truncation_count > step.before.node.log.truncation_count
    )


def _relies_on_stored_commit(step: Step) -> bool:
    return step.before.node.known_commit_index > step.before.node.commit_index


def _write_is_overwritten_at_n2(step: Step, history: History) -> bool:
    """n2 can only have the write from n1, so a majority had it."""
    return step.before.name == N2 and any(
        entry.data for entry in set(step.before.entries) - set(step.after.entries)
    )


def _old_entries_arrive_again(step: Step, history: History) -> bool:
    message = _get_message(step)
    if not isinstance(message, AppendEntries) or not message.entries:
        return False
    return message.entries[-1] in step.before.entries[:-1]


def _repair_finishes(step: Step, history: History) -> bool:
    return step.before.node.is_repairing_log and not step.after.node.is_repairing_log


def _repair_finishes_with_shorter_log(step: Step, history: History) -> bool:
    lost_index = step.before.disk.lost_log_end.last_index
    return _repair_finishes(step, history) and step.after.node.log.last_index < lost_index < MAX_NUMBER


def _crash_loses_vote_in_known_term(step: Step, history: History) -> bool:
    voter = step.before.node
    restarted = step.after.node
    is_same_term = voter.current_term == restarted.current_term
    return step.event.kind == "restart" and is_same_term and voter.voted_for != restarted.voted_for


def _write_finishes_in_later_term(step: Step, history: History) -> bool:
    server = step.before
    return step.event.kind == "fsync" and server.unfinished_writes[0].write_id.term < server.node.current_term


def _crash_loses_installed_snapshot(step: Step, history: History) -> bool:
    return step.after.node.log.boundary.index < step.before.node.log.boundary.index


def _expired_grant_arrives(step: Step, history: History) -> bool:
    grant = _get_message(step)
    role = step.before.node.role
    if not isinstance(grant, LeaseGrant) or not isinstance(role, Leader):
        return False
    return (grant.round, step.before.now_ms - LEASE_MS) in role.unconfirmed_rounds


def _read_reaches_deposed_leader(step: Step, history: History) -> bool:
    is_deposed = any(commit.term > step.before.node.current_term for commit in history.commits)
    return step.event.kind == "read" and step.before.is_leader and is_deposed


def _read_arrives_during_round(step: Step, history: History) -> bool:
    role = step.before.node.role
    return step.event.kind == "read" and isinstance(role, Leader) and role.read_round is not None


def _lease_read_arrives_after_transfer(step: Step, history: History) -> bool:
    role = step.before.node.role
    return step.event.kind == "lease read" and isinstance(role, Leader) and role.has_sent_timeout_now


def _transfer_target_campaigns(step: Step, history: History) -> bool:
    return isinstance(_get_message(step), TimeoutNow) and isinstance(step.after.node.role, Candidate)


def _lower_id_gets_head_start(step: Step, history: History) -> bool:
    role = step.after.node.role
    return isinstance(role, PreCandidate) and role.has_won


def _paxos_wins_with_adopted_entries(step: Step, history: History) -> bool:
    message = _get_message(step)
    return isinstance(message, Promise) and bool(message.entries) and step.after.is_leader


def _leader_thinks_n4_may_vote(step: Step, history: History) -> bool:
    node = step.after.node
    _, committed = node.committed_membership
    return step.after.is_leader and N4 in committed.voters and node.membership.get_learner(N4) is not None


def _later_leader_commits(*voters: NodeId) -> Goal:
    def is_reached(step: Step, history: History) -> bool:
        _, membership = step.after.node.committed_membership
        return (
            step.after.is_leader and step.after.node.current_term > 1 and membership.voter_sets == (voters,)
        )

    return Goal(
        f"the next leader knows that the change to the voters {', '.join(voters)} is committed", is_reached
    )


# -- the scopes --------------------------------------------------------------------------------------------

_VOTES = Scope(
    goal=Goal("a second candidate asks a node for its vote", _second_candidate_asks),
    setup=N3_LAGS,
    budget={"timeout": inf, "restart": 1},
    max_term=2,
)
_REPAIR = Scope(
    goal=Goal("a corrupt node gets its entries back", _repair_finishes),
    setup=N3_LAGS,
    budget={"timeout": inf, "corruption": 1},
    max_term=3,
    algorithms=ALL_ALGORITHMS,
)
_PROMOTE = Scope(
    goal=Goal("a new leader overwrites an unfinished promotion", _log_is_truncated),
    setup=ELECTED,
    budget={"timeout": inf, "change": 1},
    max_term=2,
    membership=WITH_LEARNER,
    changes=(PromoteLearner(N4),),
)

SCOPES = {
    # Elections
    "votes": _VOTES,
    "votes-paxos": replace(_VOTES, algorithms=("paxos",)),
    "votes-zab": replace(_VOTES, algorithms=("zab",)),
    "pre-votes": Scope(
        goal=Goal("a node wins its PreVote, and gives a lower id a head start", _lower_id_gets_head_start),
        setup=ELECTED,
        budget={"timeout": 3, "disconnect": 2},
        only_at={"timeout": "n2 n3", "disconnect": "n2 n3"},
        max_term=2,
        max_in_flight=2,
        skips_pre_votes=False,
        algorithms=("zab", "raft", "paxos"),
    ),
    "transfers": Scope(
        goal=Goal("the target of a leadership transfer campaigns", _transfer_target_campaigns),
        setup=ELECTED,
        budget={"timeout": 1, "transfer": 2, "disconnect": 1},
        max_term=2,
        max_in_flight=2,
    ),
    "mixed-algorithms": Scope(
        goal=Goal("a Paxos candidate wins with the entries of its voter", _paxos_wins_with_adopted_entries),
        setup=N3_LAGS,
        budget={"timeout": inf},
        max_term=3,
        algorithms=("zab", "raft", "paxos"),
    ),
    # Logs that diverge
    "figure-8": Scope(
        goal=Goal("a write that a majority has stored is overwritten", _write_is_overwritten_at_n2),
        setup=UNREPLICATED,
        budget={"timeout": inf},
        only_at={"timeout": "n1 n3"},
        max_term=4,
        limits=ONE_ENTRY_PER_MESSAGE,
    ),
    "conflicts": Scope(
        goal=Goal("a follower replaces a conflicting entry", _log_is_truncated),
        setup=DIVERGED,
        budget={"timeout": inf, "heartbeat": 1},
        max_term=3,
        loses_heartbeats=False,
        limits=ONE_ENTRY_PER_MESSAGE,
    ),
    "late-entries": Scope(
        goal=Goal("entries arrive again after later ones", _old_entries_arrive_again),
        setup=ELECTED,
        budget={"timeout": 1, "write": 2},
        only_at={"timeout": "n3"},
        max_term=2,
        max_in_flight=2,
        has_duplicates=True,
    ),
    # Disks
    "slow-disks": Scope(
        goal=Goal(
            "a crash loses a write that isn't on disk yet",
            lambda step, _: step.event.kind == "restart" and step.before.unfinished_writes,
        ),
        setup=ELECTED,
        budget={"timeout": inf, "write": 1, "slow disk": 1, "restart": 1},
        max_term=2,
    ),
    "slow-votes": Scope(
        goal=Goal("a crash loses a vote, but not its term", _crash_loses_vote_in_known_term),
        setup=ELECTED,
        budget={"timeout": 2, "heartbeat": 1, "slow disk": 1, "restart": 1},
        only_at={"timeout": "n2 n3", "heartbeat": "n1", "slow disk": "n1 n2", "restart": "n1"},
        max_term=2,
        loses_heartbeats=False,
    ),
    "slow-terms": Scope(
        goal=Goal("a disk write finishes after its term has ended", _write_finishes_in_later_term),
        setup=ELECTED,
        budget={"timeout": 2, "write": 1, "heartbeat": 1, "slow disk": 1, "restart": 1},
        only_at={"timeout": "n2 n3", "write": "n1", "heartbeat": "n1", "slow disk": "n2", "restart": "n2"},
        max_term=3,
    ),
    "slow-snapshots": Scope(
        goal=Goal("a crash loses a snapshot that isn't on disk yet", _crash_loses_installed_snapshot),
        setup=N3_NEEDS_SNAPSHOT,
        budget={"timeout": 1, "heartbeat": 3, "slow disk": 1, "restart": 1},
        only_at={"heartbeat": "n1", "slow disk": "n3", "restart": "n3"},
        max_term=2,
        loses_heartbeats=False,
    ),
    "snapshots": Scope(
        goal=Goal("a follower installs a snapshot", lambda step, _: step.output.installed_snapshot),
        setup=N3_LAGS,
        budget={"timeout": 2, "snapshot": 1, "heartbeat": 1, "restart": 1},
        max_term=2,
    ),
    "stored-commits": Scope(
        goal=Goal(
            "a restarted node replaces the entries after its stored commit index",
            lambda step, history: _log_is_truncated(step, history) and _relies_on_stored_commit(step),
        ),
        setup=DIVERGED,
        budget={"timeout": 2, "store": 1, "restart": 1},
        only_at={"store": "n1 n2", "restart": "n1 n2"},
        max_term=4,
        algorithms=("paxos", "raft", "zab"),
        limits=ONE_ENTRY_PER_MESSAGE,
    ),
    "repair": _REPAIR,
    "repair-snapshot": Scope(
        goal=Goal(
            "a corrupt node installs a snapshot that lacks some of its lost entries",
            lambda step, _: step.output.installed_snapshot and step.after.node.is_repairing_log,
        ),
        setup=N2_NEEDS_OLD_SNAPSHOT,
        budget={"timeout": 3},
        max_term=3,
    ),
    "repair-conflicts": Scope(
        goal=Goal("a repair ends with a log that is shorter, but newer", _repair_finishes_with_shorter_log),
        setup=N1_HAS_LONGEST_LOG,
        budget={"timeout": 2, "corruption": 1},
        max_term=3,
        limits=ONE_ENTRY_PER_MESSAGE,
    ),
    "repair-zab": replace(_REPAIR, algorithms=("zab",)),
    # Reads
    "reads": Scope(
        goal=Goal("a read reaches a leader that has been deposed", _read_reaches_deposed_leader),
        setup=N3_LAGS,
        budget={"timeout": 1, "read": 2},
        max_term=2,
        loses_heartbeats=False,
    ),
    "late-reads": Scope(
        goal=Goal("a read arrives during the heartbeat round of another", _read_arrives_during_round),
        setup=ELECTED,
        budget={"timeout": 1, "read": 2},
        only_at={"timeout": "n3", "read": "n1"},
        max_term=2,
        max_in_flight=2,
        loses_heartbeats=False,
    ),
    "follower-reads": Scope(
        goal=Goal("a follower of five voters serves a read", lambda step, _: step.output.read_grants),
        setup=ELECTED,
        budget={"timeout": 1, "read": 1},
        only_at={"timeout": "n3", "read": "n2"},
        max_term=2,
        max_in_flight=2,
        loses_heartbeats=False,
        membership=Membership.from_voters("n1", "n2", "n3", "n4", "n5"),
    ),
    "learner-reads": Scope(
        goal=Goal(
            "a learner serves a read", lambda step, _: step.after.name == N4 and step.output.read_grants
        ),
        setup=ELECTED,
        budget={"timeout": 1, "read": 1, "write": 1},
        max_term=2,
        loses_heartbeats=False,
        membership=WITH_LEARNER,
    ),
    "leases": Scope(
        goal=Goal(
            "a leader serves a read without asking anyone",
            lambda step, _: step.event.kind == "lease read" and step.output.read_grants,
        ),
        setup=ONLY_N2_IS_BOUND,
        budget={"timeout": 1, "lease read": 1, "restart": 1, "disconnect": 1, "clock": 1},
        only_at={"timeout": "n2 n3", "lease read": "n1", "restart": "n2", "disconnect": "n2"},
        max_term=2,
        loses_heartbeats=False,
        lease_ms=LEASE_MS,
    ),
    "late-grants": Scope(
        goal=Goal("a lease grant arrives after it has expired", _expired_grant_arrives),
        setup=ONLY_N2_IS_BOUND,
        budget={"timeout": 1, "heartbeat": 1, "lease read": 2, "clock": 1},
        only_at={"timeout": "n3", "heartbeat": "n1", "lease read": "n1"},
        max_term=2,
        loses_heartbeats=False,
        lease_ms=LEASE_MS,
    ),
    "lease-transfer": Scope(
        goal=Goal("a lease read reaches a leader that has handed over", _lease_read_arrives_after_transfer),
        setup=N3_LAGS,
        budget={"lease read": 1, "transfer": 1, "disconnect": 1},
        max_term=2,
        loses_heartbeats=False,
        lease_ms=LEASE_MS,
    ),
    # Membership changes
    "promote": _PROMOTE,
    "promote-snapshot": replace(
        _PROMOTE,
        goal=Goal(
            "a learner installs a snapshot",
            lambda step, _: step.after.name == N4 and step.output.installed_snapshot,
        ),
        budget={"timeout": 2, "change": 1, "snapshot": 1, "heartbeat": 1},
        only_at={"timeout": "n2", "snapshot": "n2"},
    ),
    "promote-repair": replace(
        _PROMOTE,
        goal=Goal("a corrupt node gets its entries back", _repair_finishes),
        budget={"timeout": 2, "change": 1, "corruption": 1},
        only_at={"timeout": "n2"},
        max_term=3,
    ),
    "replace": replace(
        _PROMOTE,
        goal=_later_leader_commits(N1, N2, N4),
        membership=Membership((N1, N2, N3), learners=(Learner(N4, replaces=N3),)),
    ),
    "replace-mixed": replace(
        _PROMOTE,
        goal=_later_leader_commits(N1, N2, N4),
        membership=Membership((N1, N2, N3), learners=(Learner(N4, replaces=N3),)),
        algorithms=ALL_ALGORITHMS,
    ),
    "demote": Scope(
        goal=Goal(
            "a removed voter is added again as a learner",
            lambda step, _: step.after.name == N3 and step.after.node.membership.get_learner(N3),
        ),
        setup=ELECTED,
        budget={"timeout": inf, "change": 3},
        max_term=2,
        changes=(RemoveMember(N3), AddLearner(N3, "n3:7001", promote=False), PromoteLearner(N3)),
    ),
    "promote-again": replace(
        _PROMOTE,
        goal=Goal("a new leader doesn't know that a demotion is committed", _leader_thinks_n4_may_vote),
        setup=N4_WAS_DEMOTED,
        budget={"timeout": inf, "change": 1, "restart": 1},
        only_at={"restart": "n2"},
        membership=Membership.from_voters("n1", "n2", "n3", "n4"),
    ),
    "shrink": Scope(
        goal=_later_leader_commits(N2),
        setup=ELECTED,
        budget={"timeout": inf, "change": 2},
        max_term=2,
        changes=(RemoveMember(N1), RemoveMember(N2), RemoveMember(N3)),
        algorithms=ALL_ALGORITHMS,
    ),
}

# The full run adds these. A second message in flight multiplies the states by twenty or more.
LARGE_SCOPES = {
    "diverging-logs": replace(SCOPES["figure-8"], only_at={}),
    "mixed-algorithms": replace(SCOPES["mixed-algorithms"], max_in_flight=2),
    "conflicts": replace(SCOPES["conflicts"], max_in_flight=2),
    "slow-disks": replace(SCOPES["slow-disks"], max_in_flight=2),
    "snapshots": replace(SCOPES["snapshots"], max_in_flight=2),
    "repair": replace(SCOPES["repair"], max_in_flight=2),
    "reads": replace(SCOPES["reads"], budget={"timeout": 2, "read": 2}, max_in_flight=2),
    "shrink": replace(SCOPES["shrink"], max_in_flight=2),
    "replace": replace(SCOPES["replace-mixed"], max_in_flight=2),
    # Three of four voters need two messages in flight, so only this scope elects a leader of the new voters.
    "promote": replace(_PROMOTE, goal=_later_leader_commits(N1, N2, N3, N4), max_in_flight=2),
}
