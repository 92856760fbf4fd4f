"""Add nodes to a running cluster, and remove them."""

from __future__ import annotations

from typing import Any

from raftkv.launcher import reserve_ports
from tests.support.cluster.harness import Cluster, Node, Reply


def start_new_node(cluster: Cluster, name: str, by: Node, *options: str) -> Node:
    """Start a node that asks ``by`` for the cluster. It must still be added."""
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
    """The members' roles. The leader counts as a voter."""
    reply = await cluster.request("GET", by, "/v1/cluster/members")
    assert reply.status == 200, reply
    return {each["id"]: each["role"].replace("leader", "voter") for each in reply.body["members"]}


async def until_voters(cluster: Cluster, by: Node, *names: str) -> None:
    """Wait until exactly these nodes are members, all of them voters, and no change is in progress."""

    async def settled() -> bool:
        reply = await cluster.request("GET", by, "/v1/cluster/members")
        if reply.status == 503:
            return False
        members = {each["id"]: each["role"] for each in reply.body["members"]}
        is_over = reply.body["committed"] and not reply.body["joint"]
        return is_over and set(members) == set(names) and set(members.values()) <= {"voter", "leader"}

    await cluster.until_serving(by)
    await cluster.until(settled, f"{', '.join(names)} are the voters")
