"""Turns the nodes' status reports into a verdict, its cause, and the operator's next step. No I/O.

``raftkv status``, a refused ``member remove`` and the log of a node all take their advice from here. The
dashboard has the same rules in JavaScript, and a test compares the verdicts.

- Silence proves nothing: a node that doesn't respond may run, and may have its data.
- A voter has lost its data only if a peer has seen it run without that data.
- A recovery loses writes, so it is never advised while a rejected node has a longer log, or another history.

A problem that one node can see alone, such as a slow disk or a wrong clock, is a warning in its report
(``server/warnings.py``). ``tests/unit/cluster/test_advice.py`` follows each piece of advice.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import permutations
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

FENCED_ROLE = "fenced"
"""The role of a node that has stopped serving, because ``raftkv recover`` has replaced its cluster."""

NOT_IN_STORE_WARNING = "not_in_store"
"""The name of the warning of a group that serves nothing, such as one that waits for ``shards confirm``."""

_JOIN_OPTIONS = "--join URL --add-self"
_CONFIRM_GROUP_ADVICE = "A restored or recovered group serves nothing until you run raftkv shards confirm."
_LAST_RESORT_ADVICE = (
    "Only if their data is permanently lost, restore a backup or see raftkv recover --help. Both can lose "
    "acknowledged writes."
)


class Verdict(StrEnum):
    """What is most wrong with a cluster."""

    HEALTHY = "healthy"
    NO_RESPONSE = "no_response"
    TWO_CLUSTERS = "two_clusters"
    CLONED = "cloned"
    REPLACED = "replaced"
    NOT_IN_STORE = "not_in_store"
    NOT_BOOTSTRAPPED = "not_bootstrapped"
    NO_MEMBER_RESPONDS = "no_member_responds"
    MAJORITY_LOST = "majority_lost"
    TOO_FEW_VOTERS = "too_few_voters"
    NO_LEADER = "no_leader"
    LOG_STUCK = "log_stuck"
    WRITES_BLOCKED = "writes_blocked"
    MEMBER_OUTDATED = "member_outdated"
    LINKS_BROKEN = "links_broken"
    MEMBER_DOWN = "member_down"
    MEMBER_BEHIND = "member_behind"
    LEADER_NOT_QUERIED = "leader_not_queried"


class Diagnosis(Struct, frozen=True):
    """A verdict, with its cause and the next steps as whole sentences."""

    verdict: Verdict
    cause: str
    steps: Sequence[str] = ()
    # Whether there is one store, which has a leader and serves requests.
    is_available: bool = False
    # With ``MAJORITY_LOST``, the node to recover from, or "" if none is known.
    survivor: str = ""

    @property
    def text(self) -> str:
        """The cause and each step, on a line of their own."""
        return "\n".join([self.cause, *self.steps])


class PeerLink(Struct, frozen=True):
    """The state of a node's connections to and from one peer."""

    connected: bool = False


class RejectedData(Struct, frozen=True):
    """The data directory with which a rejected peer has tried to connect."""

    last_index: int
    # True for a copy of the member's directory, and False for another directory.
    is_copy: bool


class NodeReport(Struct, frozen=True):
    """The fields of ``GET /v1/status`` that a diagnosis needs. See ``database/status.py``.

    The status of a bootstrapping node and the report for peers each lack some.
    """

    node: str = ""
    role: str = ""
    term: int = 0
    leader: str | None = None
    cluster_id: str = ""
    previous_cluster_ids: Sequence[str] = ()
    peer_address: str = ""
    fenced_by: str | None = None
    store_id: str | UnsetType | None = UNSET
    group: str | None = None
    knows_members: bool = True
    voters: Sequence[str] = ()
    outgoing: Sequence[str] = ()
    last_index: int = 0
    last_term: int = 0
    links: Mapping[str, PeerLink] = {}
    rejected_by: Mapping[str, str] = {}
    rejected_peers: Mapping[str, RejectedData] = {}
    catching_up: Mapping[str, Any] = {}
    log_stuck: bool = False
    disk_full: bool = False
    repairing: bool = False
    warnings: Mapping[str, str] = {}

    @property
    def has_data(self) -> bool:
        """Whether the node has received its cluster's log, even if it is repairing that log now."""
        return self.role != "bootstrapping" and (self.knows_members or self.repairing)

    @property
    def log_end(self) -> tuple[int, int]:
        """The term and index of the last entry, by which Raft compares logs (section 5.4.1)."""
        return self.last_term, self.last_index

    @property
    def connected_peers(self) -> set[str]:
        """The peers to which this node has a link in both directions."""
        return {peer for peer, link in self.links.items() if link.connected}

    @property
    def peers_rejecting_data(self) -> set[str]:
        """The peers that reject this node's data directory, as opposed to its cluster id."""
        return {
            peer
            for peer, reason in self.rejected_by.items()
            if reason.startswith(format_data_dir_rejection_prefix(peer, self.node))
        }


def parse_report(document: Mapping[str, Any]) -> NodeReport:
    """Convert a status document. A malformed one counts as the report of a node without data."""
    try:
        return msgspec.convert(document, NodeReport)
    except msgspec.ValidationError:
        return NodeReport(knows_members=False)


def diagnose(reports: Sequence[NodeReport], silent: Collection[str] = ()) -> Diagnosis:
    """Diagnose the cluster, or the groups of a sharded store, from the ``reports`` of any of its nodes.

    ``silent`` has the id, or else the URL, of each node that was queried and returned no report.
    """
    if not reports:
        steps = [
            "Start the cluster, or check --endpoints.",
            f"If the nodes don't come up, their logs say why. Keep all disks. {_LAST_RESORT_ADVICE}",
        ]
        return Diagnosis(Verdict.NO_RESPONSE, "No node returned its status.", steps)
    clusters = [
        _ClusterView([report for report in reports if report.cluster_id in (cluster_id, "")], silent)
        for cluster_id in sorted({report.cluster_id for report in reports if report.has_data})
    ]
    if not clusters:
        return _diagnose_nodes_without_data(reports, silent)
    if (clones := _diagnose_clones(reports)) is not None:
        return clones
    if len(clusters) == 1:
        return _diagnose_cluster(clusters[0])
    return _diagnose_separate_clusters(clusters) or _diagnose_groups(clusters)


def find_leader(reports: Sequence[NodeReport]) -> NodeReport | None:
    """Return the report of the leader of the highest term, or None. A deposed leader may report that role."""
    highest_term = max((report.term for report in reports), default=0)
    return next(
        (report for report in reports if (report.role, report.term) == ("leader", highest_term)), None
    )


def merge_warnings(reports: Sequence[NodeReport]) -> list[str]:
    """Return the nodes' warnings, each condition once, in the leader's words if it reports that condition."""
    warnings = {name: text for report in reports for name, text in report.warnings.items()}
    if (leader := find_leader(reports)) is not None:
        warnings |= leader.warnings
        # The diagnosis explains a member that rejects the leader. These warnings would blame the others.
        outdated_suffixes = tuple(f"/rejected_by/{peer}" for peer in leader.peers_rejecting_data)
        warnings = {name: text for name, text in warnings.items() if not name.endswith(outdated_suffixes)}
    # The diagnosis has this text.
    warnings.pop(NOT_IN_STORE_WARNING, None)
    return list(warnings.values())


def format_data_dir_rejection_prefix(node: str, peer: str) -> str:
    """Return the prefix of the reason with which ``node`` rejects the data directory of ``peer``."""
    return f"{node} rejects {peer}: "


def format_member_replacement_advice(node: str) -> str:
    """Return the operator instructions for a member whose data is lost, corrupt or outdated."""
    return f"Replace the member: {_format_replacement_steps(node)}"


def _format_replacement_steps(node: str) -> str:
    return (
        "start a new node with an empty data directory and --join, and run "
        f"raftkv member replace {node} NEW_ID HOST:PORT"
    )


def format_fencing_advice(nodes: str, recovered_nodes: str) -> str:
    """Return both ways out for ``nodes``, whose cluster was replaced by that of ``recovered_nodes``."""
    return (
        f"{_format_rejoin_advice(nodes)} Or, if the recovery was a mistake, stop {recovered_nodes} and all "
        f"nodes that have joined it, and restart {nodes} and the other old members, including the survivor, "
        "with their data from before the recovery. Never start the new cluster again: its writes are lost"
    )


# -- what the reports show -----------------------------------------------------------------------------------


class _ClusterView:
    """The facts in the reports of one cluster. At least one of its nodes must have data."""

    def __init__(self, reports: Sequence[NodeReport], silent: Collection[str]) -> None:
        self.reports = sorted((report for report in reports if report.has_data), key=lambda item: item.node)
        self.responding = {report.node for report in self.reports}
        self.bootstrapping = {report.node for report in reports if report.role == "bootstrapping"}
        self.fenced = {report.node for report in self.reports if report.role == FENCED_ROLE}
        self.leader = find_leader(self.reports)

        # The report with the newest membership. A report for peers lists no voters.
        self.newest = self.leader or max(self.reports, key=lambda item: (bool(item.voters), item.log_end))
        self.members = {*self.newest.links, *self.newest.voters, self.newest.node}
        # During joint consensus, the old and the new voters each need a majority.
        voter_lists = (self.newest.voters or self.members, self.newest.outgoing)
        self.voter_sets = [set(voters) for voters in voter_lists if voters]
        self.voters = set[str]().union(*self.voter_sets)
        self.has_unqueried_members = len(reports) + len(silent) < len(self.members)
        followed = {report.leader for report in self.reports if report.leader}
        self.unqueried_leader = min(followed - self.responding - set(silent), default="")

        # The members that have been rejected for their data, which is either behind or possibly ahead.
        self.lost = {report.node for report in reports if not report.has_data and report.peers_rejecting_data}
        self.possibly_ahead: set[str] = set()
        for peer, data in self.newest.rejected_peers.items():
            # Only a leader can have filled another directory, and its entries may have a higher term.
            if data.last_index > (self.newest.last_index if data.is_copy else 0):
                self.possibly_ahead.add(peer)
            else:
                self.lost.add(peer)
        if self.leader is None:
            # An outdated member rejects the newest data, so it helps with no quorum.
            behind = {report.node for report in self.reports if report.log_end < self.newest.log_end}
            self.lost |= behind & self.newest.peers_rejecting_data
        # A member may run beside a rejected process that has its id.
        self.lost = (self.lost & self.members) - self.newest.connected_peers - {self.newest.node}

        linked = {peer for report in self.reports for peer in report.connected_peers}
        self.running = ((self.responding | linked) & self.members) - self.lost

    @property
    def title(self) -> str:
        return f"{self.newest.cluster_id} ({_format_names(self.responding)})"

    @property
    def group_report(self) -> NodeReport:
        """A report that says whether the cluster is a group of a sharded store, if any does."""
        return next((report for report in self.reports if report.store_id is not UNSET), self.newest)

    def count_spare_voters(self, nodes: set[str]) -> int:
        """Return how many of ``nodes`` may fail: 1 for 4 of 5 voters, and -1 (no quorum) for 2 of 5."""
        return min(len(nodes & voters) - (len(voters) // 2 + 1) for voters in self.voter_sets)

    def find_broken_links(self, nodes: set[str]) -> set[str]:
        """Return the links among ``nodes`` that either end reports as down, such as ``n1 <-> n2``."""
        return {
            " <-> ".join(sorted((report.node, peer)))
            for report in self.reports
            for peer in report.links.keys() - report.connected_peers
            if {report.node, peer} <= nodes
        }


# -- one cluster ---------------------------------------------------------------------------------------------


def _diagnose_nodes_without_data(reports: Sequence[NodeReport], silent: Collection[str]) -> Diagnosis:
    # A node that has just been added knows the leader before it has the data.
    if leader := next((report.leader for report in reports if report.leader), None):
        return _diagnose_unqueried_leader(leader, reports)
    keep_data = "the members that don't respond may have the only data, so keep all disks."
    if all(report.role == "bootstrapping" for report in reports):
        steps = ["All initial members must run and reach each other."]
        if silent:
            steps.append(f"If the cluster has run before, {keep_data} {_LAST_RESORT_ADVICE}")
        return Diagnosis(Verdict.NOT_BOOTSTRAPPED, "No leader: the cluster isn't created yet.", steps)
    cause = "No leader: the nodes that responded don't have the cluster's data."
    steps = [
        f"Start a member, or query one with --endpoints: {keep_data} If a node exits, its log says why.",
        _LAST_RESORT_ADVICE,
    ]
    return Diagnosis(Verdict.NO_MEMBER_RESPONDS, cause, steps)


def _diagnose_cluster(cluster: _ClusterView) -> Diagnosis:
    diagnosis = _diagnose_consensus(cluster)
    # The leader decides, because a follower may lag behind the group's confirmation.
    reason = cluster.newest.warnings.get(NOT_IN_STORE_WARNING)
    if reason is None:
        return diagnosis
    verdict = Verdict.NOT_IN_STORE if diagnosis.is_available else diagnosis.verdict
    return Diagnosis(verdict, diagnosis.cause, [*diagnosis.steps, f"{reason}."], survivor=diagnosis.survivor)


def _diagnose_consensus(cluster: _ClusterView) -> Diagnosis:
    if cluster.fenced:
        cause = (
            f"raftkv recover has replaced this cluster, so {_format_names(cluster.fenced)} stopped serving."
        )
        addresses = {report.fenced_by for report in cluster.reports if report.fenced_by}
        recovered_node = f"the node at {_format_names(addresses)}" if addresses else "the recovered node"
        advice = format_fencing_advice(_format_names(cluster.responding), recovered_node)
        return Diagnosis(Verdict.REPLACED, cause, [f"{advice}."])
    if cluster.leader is not None:
        return _diagnose_with_leader(cluster, cluster.leader)
    if cluster.unqueried_leader:
        return _diagnose_unqueried_leader(cluster.unqueried_leader, cluster.reports)
    if cluster.count_spare_voters(cluster.running) >= 0:
        return _diagnose_failed_election(cluster)
    if cluster.possibly_ahead:
        return _diagnose_outdated_reporter(cluster)
    if cluster.count_spare_voters(cluster.members - cluster.lost) < 0:
        return _diagnose_lost_majority(cluster)
    return _diagnose_too_few_voters(cluster)


def _diagnose_with_leader(cluster: _ClusterView, leader: NodeReport) -> Diagnosis:
    connected = {leader.node, *leader.connected_peers}
    outdated = (cluster.lost | cluster.possibly_ahead | leader.peers_rejecting_data) - connected
    running = cluster.running - outdated
    behind = {*leader.catching_up, *(report.node for report in cluster.reports if report.disk_full)}
    steps_by_verdict = {
        Verdict.MEMBER_OUTDATED: [_advise_replacement(cluster, leader, node) for node in sorted(outdated)],
        Verdict.LINKS_BROKEN: _advise_on_links(cluster.find_broken_links(running)),
        Verdict.MEMBER_DOWN: [
            _advise_on_absent_member(cluster, node) for node in sorted(cluster.members - running - outdated)
        ],
    }
    steps = [step for verdict_steps in steps_by_verdict.values() for step in verdict_steps]
    # Such a node has asked ``--join`` only once, perhaps before this cluster was up.
    steps += [
        f"{node} waits to create another cluster. To add it to this one, restart it with {_JOIN_OPTIONS}."
        for node in sorted(cluster.bootstrapping - cluster.members)
    ]
    count = f"{len(connected)} of {len(cluster.members)} nodes"
    cause = f"Leader {leader.node}, term {leader.term}. "
    cause += f"{count} up." if connected == running else f"It reaches {count}."

    spare_count = cluster.count_spare_voters(connected - behind)
    if cluster.count_spare_voters(running) < 0:
        # The leader is about to step down.
        verdict = Verdict.TOO_FEW_VOTERS
        cause += " No quorum."
        steps = list(_diagnose_too_few_voters(cluster).steps)
    elif cluster.count_spare_voters(connected) < 0:
        verdict = Verdict.LINKS_BROKEN
        cause += " No quorum."
    elif leader.log_stuck:
        return _diagnose_stuck_log(cause, cluster.reports, steps)
    elif spare_count < 0:
        verdict = Verdict.WRITES_BLOCKED
        if cluster.count_spare_voters(connected - set(leader.catching_up)) < 0:
            cause += " Writes wait until a node has caught up."
        else:
            cause += " Writes fail, because too many disks are full."
    else:
        default = Verdict.MEMBER_BEHIND if behind & connected else Verdict.HEALTHY
        verdict = next((verdict for verdict, advice in steps_by_verdict.items() if advice), default)
        # With broken links, the followers may be unable to elect another leader.
        noun = "follower" if steps_by_verdict[Verdict.LINKS_BROKEN] else "node"
        cause += _describe_tolerance(spare_count, noun if connected == cluster.members else f"more {noun}")
        if connected == cluster.members and not cluster.count_spare_voters(cluster.voters):
            steps.append(_advise_on_growth(cluster))
    return Diagnosis(verdict, cause, steps, is_available=not leader.log_stuck)


def _describe_tolerance(spare_count: int, noun: str) -> str:
    if not spare_count:
        return " The cluster has no node to spare."
    return f" The cluster tolerates the loss of {spare_count} {noun}{'s' if spare_count > 1 else ''}."


def _advise_on_growth(cluster: _ClusterView) -> str:
    promotion = (
        ", or promote a learner with raftkv member promote" if cluster.members - cluster.voters else ""
    )
    return (
        "To tolerate a failure, grow to three voters: for each, run raftkv serve with a new --id, an empty "
        f"--data-dir and {_JOIN_OPTIONS}{promotion}."
    )


def _diagnose_unqueried_leader(leader: str, reports: Sequence[NodeReport]) -> Diagnosis:
    cause = f"Leader {leader}, which was not queried."
    highest_term = max(report.term for report in reports)
    if any(report.log_stuck for report in reports if report.term == highest_term):
        return _diagnose_stuck_log(cause, reports, ())
    steps = ["To see all nodes, run raftkv status --discover."]
    return Diagnosis(Verdict.LEADER_NOT_QUERIED, cause, steps, is_available=True)


def _diagnose_stuck_log(cause: str, reports: Sequence[NodeReport], other_steps: Sequence[str]) -> Diagnosis:
    catch_ups = filter(None, (report.warnings.get("quorum_catching_up") for report in reports))
    step = next(catch_ups, "Check for hung or full disks, and for links that lose large packets (MTU)")
    cause += " The log is stuck, and writes time out."
    return Diagnosis(Verdict.LOG_STUCK, cause, [f"{step}.", *other_steps])


def _diagnose_failed_election(cluster: _ClusterView) -> Diagnosis:
    """Explain why there is no leader, although a majority of the voters runs."""
    running = cluster.running & cluster.voters
    cause = f"No leader, although {len(running)} of {len(cluster.voters)} voters are running."
    steps = _advise_on_links(cluster.find_broken_links(running))
    verdict = Verdict.LINKS_BROKEN if steps else Verdict.NO_LEADER
    # Such a voter can't lead, and only votes for a node that has the entries which it has lost.
    repairing = {report.node for report in cluster.reports if report.repairing} & running
    needs_repairing_voter = cluster.count_spare_voters(running - repairing) < 0
    if needs_repairing_voter:
        steps.append(
            f"An election needs a node with the entries that corruption has cost {_format_names(repairing)}. "
            "If this lasts, none is running. Keep all disks, and start any members that are stopped."
        )
    elif not steps:
        steps.append("An election may be in progress. If this lasts, see the nodes' warnings and logs.")
    if absent := cluster.voters - running - cluster.lost:
        steps.append(
            f"No node that responded has a link to {_format_names(absent)}: start or reconnect "
            f"{_format_names(absent)}."
        )
    steps += _advise_on_unqueried_members(cluster)
    if needs_repairing_voter:
        steps.append(_LAST_RESORT_ADVICE)
    return Diagnosis(verdict, cause, steps)


def _diagnose_too_few_voters(cluster: _ClusterView) -> Diagnosis:
    running = cluster.running & cluster.voters
    absent = cluster.voters - running - cluster.lost
    missing_count = -cluster.count_spare_voters(running)
    cause = (
        f"No leader: only {len(running)} of {len(cluster.voters)} voters can be reached, and "
        f"{len(running) + missing_count} are needed."
    )
    if cluster.lost:
        cause += (
            f" Running with empty or outdated data, and so without a vote: {_format_names(cluster.lost)}."
        )
    which = f"{missing_count} of " if missing_count < len(absent) else ""
    steps = [
        f"Start or reconnect {which}{_format_names(absent)}. A node that doesn't respond may still have its "
        "data, and the cluster then resumes without losing a write. If a node exits, its log says why.",
        *_advise_on_links(cluster.find_broken_links(running)),
        *_advise_on_unqueried_members(cluster),
        _LAST_RESORT_ADVICE,
    ]
    return Diagnosis(Verdict.TOO_FEW_VOTERS, cause, steps)


def _diagnose_outdated_reporter(cluster: _ClusterView) -> Diagnosis:
    """Explain a node without a quorum that rejects peers whose data may be newer than its own."""
    node = cluster.newest.node
    peers = _format_names(cluster.possibly_ahead)
    cause = f"No leader is known: {node} rejects the data of {peers}, which may be newer than its own."
    if any(data.is_copy for data in cluster.newest.rejected_peers.values()):
        steps = [f"{_format_copy_warning(node)} {_format_outdated_member_advice(node)}"]
    else:
        steps = [
            f"Run raftkv status with the --endpoints of all members. If they have a leader, {node} is "
            f"outdated. {_format_outdated_member_advice(node)}",
            "Otherwise, start each member with the data directory that it used last.",
        ]
    return Diagnosis(Verdict.MEMBER_OUTDATED, cause, steps)


def _diagnose_lost_majority(cluster: _ClusterView) -> Diagnosis:
    lost = cluster.lost & cluster.voters
    cause = f"No leader: too many voters have lost their data to form a quorum: {_format_names(lost)}."
    steps = ["If that data still exists, such as on a volume that isn't mounted, start them with it."]
    if copies := {peer for peer, data in cluster.newest.rejected_peers.items() if data.is_copy} & lost:
        steps.append(
            f"Older copies of that data, as on {_format_names(copies)}, may have elected a leader and taken "
            "writes, which a recovery would lose: check with the --endpoints of those nodes."
        )
    # ``raftkv recover`` refuses a node that is repairing its log.
    survivors = [report for report in cluster.reports if report.node in cluster.running]
    candidates = [report for report in survivors if not report.repairing]
    if not candidates:
        return Diagnosis(Verdict.MAJORITY_LOST, cause, [*steps, "Otherwise, restore a backup."])
    best = max(candidates, key=lambda report: report.log_end)
    term, index = best.log_end
    steps.append(
        f"Otherwise, restore a backup, or stop all nodes and run raftkv recover on {best.node}. Of the "
        f"survivors that responded, its log ends last (term {term}, index {index}). Writes that it lacks are "
        "lost."
    )
    if unknown := cluster.members - cluster.responding - cluster.lost:
        steps.append(
            f"No report from {_format_names(unknown)}, which may be ahead. Before you choose, start them if "
            "you can, and add them to --endpoints."
        )
    if others := cluster.members - cluster.lost - {best.node}:
        steps.append(
            f"After a recovery, don't start {_format_names(others)} with the old data: move it aside."
        )
    steps.append(f"Then start all other nodes with empty data directories and {_JOIN_OPTIONS}.")
    if cluster.group_report.group:
        steps.append(_CONFIRM_GROUP_ADVICE)
    return Diagnosis(Verdict.MAJORITY_LOST, cause, steps, survivor=best.node)


# -- several clusters ----------------------------------------------------------------------------------------


def _diagnose_clones(reports: Sequence[NodeReport]) -> Diagnosis | None:
    """Return None unless a member responds twice, or a term has two leaders, as after cloning disks."""
    addresses: dict[tuple[str, str], set[str]] = defaultdict(set)
    leaders: dict[tuple[str, int], set[str]] = defaultdict(set)
    for report in reports:
        if report.peer_address:
            addresses[report.cluster_id, report.node].add(report.peer_address)
        if report.role == "leader":
            leaders[report.cluster_id, report.term].add(report.node)
    facts = [
        *(f"{node} runs at {_format_names(each)}" for (_, node), each in addresses.items() if len(each) > 1),
        *(f"{_format_names(each)} lead term {term}" for (_, term), each in leaders.items() if len(each) > 1),
    ]
    if not facts:
        return None
    cause = f"Some nodes respond twice, and may not see each other's writes: {'; '.join(sorted(facts))}."
    steps = [
        "Stop those that run on a copied or empty disk, and keep their data. Clients can't tell them from "
        "the members. For a second cluster with the same keys, restore a backup instead."
    ]
    return Diagnosis(Verdict.CLONED, cause, steps)


def _diagnose_separate_clusters(clusters: Sequence[_ClusterView]) -> Diagnosis | None:
    """Return None if the clusters may be the groups of one sharded store."""
    successions = [
        (old, new)
        for old, new in permutations(clusters, 2)
        if old.newest.cluster_id in new.newest.previous_cluster_ids
    ]
    if successions:
        # Any other cluster may be a healthy group of the same store.
        clusters = [cluster for cluster in clusters if any(cluster in pair for pair in successions)]
        steps = [_advise_on_predecessor(old, new) for old, new in successions]
        if any(new.group_report.group for _, new in successions):
            steps.append(_CONFIRM_GROUP_ADVICE)
    elif _may_be_one_store(clusters):
        return None
    else:
        steps = [
            "The reports don't show that one has replaced another. If --endpoints lists a wrong node, "
            "correct it, also for your clients.",
            f"Otherwise, choose one cluster. {_format_rejoin_advice('the other nodes', 'the chosen one')}",
        ]
    titles = " and ".join(cluster.title for cluster in clusters)
    cause = f"{len(clusters)} separate clusters respond, which don't see each other's writes: {titles}."
    return Diagnosis(Verdict.TWO_CLUSTERS, cause, steps)


def _may_be_one_store(clusters: Sequence[_ClusterView]) -> bool:
    reports = [cluster.group_report for cluster in clusters if cluster.group_report.store_id is not UNSET]
    store_ids = {report.store_id for report in reports}
    group_names = {report.group for report in reports}
    return None not in store_ids and len(store_ids) <= 1 and len(group_names) == len(reports)


def _advise_on_predecessor(old: _ClusterView, new: _ClusterView) -> str:
    old_nodes = _format_names(old.responding)
    if old.fenced:
        return (
            f"{new.title} has replaced {old.title}, so {_format_names(old.fenced)} stopped serving. "
            f"{format_fencing_advice(old_nodes, _format_names(new.responding))}."
        )
    return (
        f"{new.title} was restored or recovered from {old.title}. If that was a rehearsal, leave it out of "
        f"--endpoints. If not, it has replaced the old cluster. {_format_rejoin_advice(old_nodes)}"
    )


def _diagnose_groups(clusters: Sequence[_ClusterView]) -> Diagnosis:
    """Describe each group of a sharded store. The verdict is that of the worst."""
    diagnoses = [_diagnose_cluster(cluster) for cluster in clusters]
    texts = []
    for cluster, diagnosis in zip(clusters, diagnoses, strict=True):
        group = cluster.group_report.group
        title = f"Group {group}" if group else f"Cluster {cluster.newest.cluster_id}"
        texts.append(f"{title}: {diagnosis.text}")
    worst = min(diagnoses, key=lambda item: (item.is_available, item.verdict is Verdict.HEALTHY))
    return Diagnosis(worst.verdict, "\n".join(sorted(texts)), is_available=worst.is_available)


# -- advice that several verdicts share ----------------------------------------------------------------------


def _advise_replacement(cluster: _ClusterView, leader: NodeReport, node: str) -> str:
    if node in cluster.lost or node in cluster.possibly_ahead:
        return (
            f"{node} runs with an empty or outdated data directory. If its own still exists, start it with "
            "that. An empty node with --add-self replaces the member automatically. Otherwise: "
            f"{_format_outdated_member_advice(node)}"
        )
    reason = leader.rejected_by[node].removeprefix(format_data_dir_rejection_prefix(node, leader.node))
    if reason.startswith("another data directory"):
        cause = f"{node} is outdated: it doesn't know the leader's data directory, and rejects it."
    else:
        cause = f"{node} rejects the leader ({reason}). {_format_copy_warning(node)}"
    return f"{cause} {_format_outdated_member_advice(node)}"


def _format_copy_warning(node: str) -> str:
    return (
        f"If the others were started from copies of their directories, only {node} has the writes since "
        "those copies: keep its data, and start the others with their latest. Or, to drop those writes:"
    )


def _format_outdated_member_advice(node: str) -> str:
    return f"Stop {node}. {format_member_replacement_advice(node)}."


def _format_rejoin_advice(nodes: str, cluster: str = "the new cluster") -> str:
    return (
        f"Stop {nodes}, and move the old data directory aside: it may hold writes that {cluster} lacks. Then "
        f"start {nodes} with {_JOIN_OPTIONS}, using a URL of {cluster}."
    )


def _advise_on_links(links: set[str]) -> list[str]:
    if not links:
        return []
    return [
        f"Broken links: {_format_names(links)}. Check the network, the firewalls and the certificates "
        "between those peer ports, in both directions."
    ]


def _advise_on_absent_member(cluster: _ClusterView, node: str) -> str:
    # Only removing a voter would leave the cluster tolerating fewer failures than it was built for.
    is_voter = node in cluster.voters
    step = (
        f"replace it: {_format_replacement_steps(node)}" if is_voter else f"run raftkv member remove {node}"
    )
    return f"Start or reconnect {node}. Its log may name the cause. If it won't return, {step}"


def _advise_on_unqueried_members(cluster: _ClusterView) -> list[str]:
    if not cluster.has_unqueried_members:
        return []
    return ["Some members weren't queried, and may have a leader: run raftkv status --discover."]


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))
