"""Helpers that change the membership of a running cluster."""

from typing import Any

from raftkv.launcher import reserve_ports
from tools.harness.cluster import HarnessNode, NodeResponse, ProcessCluster


def start_new_node(cluster: ProcessCluster, name: str, by: HarnessNode, *options: str) -> HarnessNode:
    """Start a node that discovers the cluster through ``by``. It must still be added as a member."""
    port, peer_port = reserve_ports(2)
    path = cluster.directory
    node = HarnessNode(name, port, peer_port, path / name, options=options, join=by.url)
    cluster.nodes.append(node)
    node.start()
    return node


async def add_member(
    cluster: ProcessCluster, node: HarnessNode, by: HarnessNode, **more: Any
) -> NodeResponse:
    body = {"id": node.name, "address": node.peer_address, **more}
    return await cluster.request("POST", by, "/v1/cluster/members", json=body)


async def remove_member(cluster: ProcessCluster, name: str, by: HarnessNode) -> NodeResponse:
    return await cluster.request("DELETE", by, f"/v1/cluster/members/{name}")


async def fetch_member_roles(cluster: ProcessCluster, by: HarnessNode) -> dict[str, str]:
    """Return each member's role, reporting the leader as a voter."""
    reply = await cluster.request("GET", by, "/v1/cluster/members")
    assert reply.status == 200, reply
    return {member["id"]: member["role"].replace("leader", "voter") for member in reply.body["members"]}


async def until_voters(cluster: ProcessCluster, by: HarnessNode, *names: str) -> None:
    """Wait until exactly these nodes are members, all of them voters, and no change is in progress."""

    async def is_settled() -> bool:
        reply = await cluster.request("GET", by, "/v1/cluster/members")
        if reply.status == 503:
            return False
        members = {member["id"]: member["role"] for member in reply.body["members"]}
        is_final = reply.body["committed"] and not reply.body["joint"]
        return is_final and set(members) == set(names) and set(members.values()) <= {"voter", "leader"}

    await cluster.until_serving(by)
    await cluster.until(is_settled, f"{', '.join(names)} are the voters")
