"""Helpers that change the membership of a running cluster."""

from __future__ import annotations

from typing import Any

from raftkv.launcher import reserve_ports
from tests.support.cluster.harness import Cluster, Node, Reply


def start_new_node(cluster: Cluster, name: str, by: Node, *options: str) -> Node:
    """Start a node that discovers the cluster through ``by``. It must still be added as a member."""
    port, peer_port = reserve_ports(2)
    path = cluster.directory
    node = Node(name, port, peer_port, path / name, options=options, join=by.url)
    cluster.nodes.append(node)
    node.start()
    return node


async def add(cluster: Cluster, node: Node, by: Node, **more: Any) -> Reply:
    body = {"id": node.name, "address": node.peer_address, **more}
    return await cluster.request("POST", by, "/v1/cluster/members", json=body)


async def remove(cluster: Cluster, name: str, by: Node) -> Reply:
    return await cluster.request("DELETE", by, f"/v1/cluster/members/{name}")


async def roles(cluster: Cluster, by: Node) -> dict[str, str]:
    """Return each member's role, reporting the leader as a voter."""
    reply = await cluster.request("GET", by, "/v1/cluster/members")
    assert reply.status == 200, reply
    return {member["id"]: member["role"].replace("leader", "voter") for member in reply.body["members"]}


async def until_voters(cluster: Cluster, by: Node, *names: str) -> None:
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
