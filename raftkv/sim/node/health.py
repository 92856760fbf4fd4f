"""What full health means. Every member must return to it without an operator, once the faults have ended."""

from __future__ import annotations

from collections.abc import Collection

from raftkv.sim.node.server import SimServer


def find_health_problems(server: SimServer, true_warnings: Collection[str] = ()) -> list[str]:
    """Returns what keeps ``server`` from being a healthy member. The list is empty if nothing does.

    ``true_warnings`` names the warnings of which the caller has verified that their cause persists.
    """
    if server.node is None or not server.is_open:
        return ["it doesn't serve"]
    service = server.node.service
    node = server.node.replica.node
    found = [text for name, text in service.summary()["warnings"].items() if name not in true_warnings]

    # An operator may have added a learner that is to stay one.
    learner = node.membership.get_learner(node.node_id)
    if node.node_id not in node.membership.voters and (learner is None or learner.promote):
        found.append("it is no voter")
    if node.is_paused:
        found.append("it takes no entries")
    if node.unhealthy_reason:
        found.append(f"it can't lead, because {node.unhealthy_reason}")
    if node.node_id in node.membership.voters and not node.can_campaign:
        found.append("it is a voter, but may not stand for election")
    if node.log.last_index > len(server.durable.entries):
        found.append("its disk lacks entries")
    if service.disk_full_reason:
        found.append(service.disk_full_reason)
    if service.is_log_stuck:
        found.append("it says that the log is stuck")
    if not server.node.database.disk_budget.may_grow:
        found.append("it rejects writes for lack of space")
    return found
