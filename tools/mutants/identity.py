"""Mutants of member identity checks and cluster bootstrap. Each removes one rule."""

from typing import Any

from raftkv.consensus import membership as membership_module
from raftkv.consensus.changes import MembershipChanger
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Index, Membership
from raftkv.server import runtime as runtime_module
from raftkv.server.bootstrap import initial_members
from raftkv.server.bootstrap.initial_members import ClusterBootstrap
from raftkv.server.monitors import members as members_module
from raftkv.server.monitors import rejection as rejection_module
from raftkv.server.monitors.rejection import NodeRejectionMonitor
from raftkv.transport import hello as hello_module
from raftkv.transport import peers as peers_module
from tools.mutants.mutant import edit

Patch = tuple[Any, str, Any]


def _ignore_incarnation_conflicts() -> tuple[Patch, ...]:
    """Accept any incarnation that a node claims."""
    modules = membership_module, hello_module, peers_module
    return tuple(
        (module, "find_incarnation_conflict", lambda known, claimed, earlier=None: "") for module in modules
    )


def _hide_announced_cluster() -> Patch:
    original = ClusterBootstrap.handle_bootstrap_request

    def handle_bootstrap_request(self: ClusterBootstrap, request: bytes) -> bytes | None:
        announced = self._announced_cluster
        self._announced_cluster = None
        try:
            return original(self, request)
        finally:
            self._announced_cluster = announced or self._announced_cluster

    return ClusterBootstrap, "handle_bootstrap_request", handle_bootstrap_request


def _keep_removed_member_progress() -> Patch:
    """Credit a removed member's acknowledgements to a new member with the same id."""
    original = MembershipChanger._append_membership

    def append(self: MembershipChanger, leader: Leader, membership: Membership) -> Index:
        old_progress = dict(leader.progress)
        index = original(self, leader, membership)
        leader.progress |= {
            node: progress for node, progress in old_progress.items() if node in leader.progress
        }
        return index

    return MembershipChanger, "_append_membership", append


ALL: dict[str, tuple[Patch, ...]] = {
    "bootstrap without all initial members": (
        (initial_members, "find_blocking_members", lambda own, answers: {}),
    ),
    "bootstrap skips the data directory check": (
        (initial_members, "may_accept_initial_state", lambda beginning, initial_member: True),
    ),
    "initial members hide an announced cluster": (_hide_announced_cluster(),),
    "late initial members admitted unchecked": (
        edit(runtime_module, "decide_admission", "find_cause(latest_membership)", "None"),
    ),
    "member incarnations not compared": _ignore_incarnation_conflicts(),
    "members' acknowledged indexes not tracked": (
        (NodeRejectionMonitor, "acknowledged_index", lambda self, node: 0),
    ),
    "one peer's rejection stops a node": ((rejection_module, "majority_size", lambda voters: 1),),
    "a new member inherits a removed one's progress": (_keep_removed_member_progress(),),
    "outdated peers reject replaced members": (
        (members_module, "find_replaced_members", lambda node, peers: {}),
    ),
    "learner promoted before its directory is registered": (
        (MembershipChanger, "_is_data_directory_registered", lambda self, node: True),
    ),
}
