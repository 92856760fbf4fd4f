"""Implements etcd's gRPC service ``Cluster``, which lists and changes the members, and ``MoveLeader``.

What etcd calls a member's name is the node's id in raftkv. etcd's numeric member ID is a hash of the
cluster's id and the node's id.
"""

from __future__ import annotations

from secrets import token_hex

from raftkv.api.admin.members import peer_address
from raftkv.consensus.types import AddLearner, MembershipChange, Move, NodeId, Promote, Remove
from raftkv.errors import BadRequest
from raftkv.etcd.api.calls import EtcdCall, method, number_of
from raftkv.etcd.api.status import Code, Status, impossible, invalid
from raftkv.etcd.formats.messages import Fields, Message


@method("etcdserverpb.Cluster.MemberList", "cluster/member/list", is_read=True, shows_state=True)
async def list_members(call: EtcdCall, request: Message) -> Fields:
    if request.linearizable:
        await call.database.service.barrier(call.deadline)
    return _listed(call)


@method("etcdserverpb.Cluster.MemberAdd", "cluster/member/add")
async def add(call: EtcdCall, request: Message) -> Fields:
    """Adds a member. etcd's request has no name, so the new node must start with the name chosen here."""
    call.database.etcd.require_admin()
    name = NodeId(f"n{token_hex(4)}")
    address = _address(request)
    if any(each["address"] == address for each in call.database.node.members()["members"]):
        raise impossible("Peer URLs already exists")
    listed = await _change(call, AddLearner(name, address, not request.isLearner, None))
    added = next((each for each in listed["members"] if each["name"] == name), None)
    return {"header": listed["header"], "member": added, "members": listed["members"]}


@method("etcdserverpb.Cluster.MemberRemove", "cluster/member/remove")
async def remove(call: EtcdCall, request: Message) -> Fields:
    return await _change(call, Remove(await _find(call, request.ID)))


@method("etcdserverpb.Cluster.MemberUpdate", "cluster/member/update")
async def update(call: EtcdCall, request: Message) -> Fields:
    return await _change(call, Move(await _find(call, request.ID), _address(request)))


@method("etcdserverpb.Cluster.MemberPromote", "cluster/member/promote")
async def promote(call: EtcdCall, request: Message) -> Fields:
    name = await _find(call, request.ID)
    if name not in call.database.node.status()["learners"]:
        raise impossible("can only promote a learner member")
    return await _change(call, Promote(name))


@method("etcdserverpb.Maintenance.MoveLeader", "maintenance/transfer-leadership")
async def move_leader(call: EtcdCall, request: Message) -> Fields:
    try:
        name = await _find(call, request.targetID)
    except Status:
        raise impossible("bad leader transferee") from None
    await call.database.node.transfer(name, call.deadline)
    return {}


def _listed(call: EtcdCall) -> Fields:
    service = call.database.service
    scheme = (service.client_url(service.node_id) or "http").partition(":")[0]
    members = [
        {
            "ID": number_of(service.cluster_id, each["id"]),
            "name": each["id"],
            "peerURLs": [f"{scheme}://{each['address']}"],
            "clientURLs": list(filter(None, [service.client_url(each["id"])])),
            "isLearner": each["role"] == "learner",
        }
        for each in call.database.node.members()["members"]
    ]
    return {
        "header": call.header() | {"revision": 0},
        "members": sorted(members, key=lambda each: each["ID"]),
    }


async def _find(call: EtcdCall, number: int) -> NodeId:
    call.database.etcd.require_admin()
    await call.database.service.barrier(call.deadline)
    for each in _listed(call)["members"]:
        if each["ID"] == number:
            return NodeId(each["name"])
    raise Status(Code.NOT_FOUND, "etcdserver: member not found")


def _address(request: Message) -> str:
    try:
        (url,) = request.peerURLs
        return peer_address(url.partition("://")[2])
    except (ValueError, BadRequest):
        raise invalid("given member URLs are invalid") from None


async def _change(call: EtcdCall, change: MembershipChange) -> Fields:
    await call.database.node.change_members(change, force=False, deadline=call.deadline)
    return _listed(call)
