"""The health check that every member must pass after the faults end, without an operator's help."""

from collections.abc import Collection

from raftkv.server.warnings import build_resignation_warning
from raftkv.sim.node.bootstrap import DATA_DIRECTORY
from raftkv.sim.node.server import SimServer
from raftkv.storage.commit_index import read_commit_index
from raftkv.storage.segment import OwningNode


def find_health_problems(server: SimServer, allowed_warnings: Collection[str] = ()) -> list[str]:
    """Return the reasons why ``server`` isn't a healthy member, or an empty list if it is healthy.

    ``allowed_warnings`` names warnings to ignore, because the caller has verified that their cause persists.
    """
    if server.node is None or not server.is_listening:
        return ["it isn't serving clients"]
    service = server.node.service
    node = server.node.replica.node
    ignored_warnings = {*allowed_warnings}
    if server.context.resignation_checker.may_warn_of_resignation(node.node_id):
        # A node can't tell when the reason for its resignation has passed, so the warning outlasts most runs.
        ignored_warnings.update(build_resignation_warning(node.node_id))
    problems = [
        text for name, text in service.status_for_peers()["warnings"].items() if name not in ignored_warnings
    ]

    # A non-voter is fine if an operator has added it as a permanent learner (``promote`` is False).
    learner = node.membership.get_learner(node.node_id)
    if node.node_id not in node.membership.voters and (learner is None or learner.promote):
        problems.append("it isn't a voter")
    if node.is_replication_paused:
        problems.append("it doesn't accept entries")
    if node.unhealthy_reason:
        problems.append(f"it can't lead, because {node.unhealthy_reason}")
    if node.node_id in node.membership.voters and not node.can_campaign:
        problems.append("it is a voter, but can't campaign")
    if node.log.last_index > len(server.expected_disk.entries):
        problems.append("its disk lacks entries")
    if service.disk_full_reason:
        problems.append(service.disk_full_reason)
    if service.is_log_stuck:
        problems.append("it says that the log is stuck")
    if not server.node.database.admission.disk_budget.may_grow:
        problems.append("it rejects writes for lack of space")
    return problems


def has_stored_commit_index(server: SimServer, index: int) -> bool:
    """Return whether ``server`` would know after a restart that ``index`` is committed."""
    disk = server.expected_disk
    commit = read_commit_index(server.files, DATA_DIRECTORY, OwningNode(disk.cluster_id, server.name))
    return index <= max(disk.newest_snapshot_index, commit.entry.index if commit else 0)
