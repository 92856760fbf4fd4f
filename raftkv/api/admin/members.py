"""``/v1/cluster/members``: list, add, promote, remove and move members."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from raftkv.api.http.documents import (
    Document,
    Natural,
    NodeName,
)
from raftkv.api.http.parameters import CLUSTER_ERRORS, NODE_ID, TIMEOUT, Errors, flag, node_id
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response, json_response
from raftkv.api.http.routes import Routes, fields, json_only
from raftkv.config import Address
from raftkv.consensus.types import AddLearner, MembershipChange, Move, Promote, Remove
from raftkv.errors import BadRequest, ChangeRefused, NoQuorum, StartError

routes = Routes("members", served_by="own_cluster")

_FORCE = flag("force", "Proceed even if too few working voters remain, or history is lost")
_Address = Annotated[str, Meta(examples=["10.0.0.4:9001"])]


class NewMember(Document):
    """A node to add to the cluster, with its peer address."""

    id: NodeName
    address: _Address
    promote: bool = True
    replaces: NodeName | None = None
    force: bool = False


class NewAddress(Document):
    """The new peer address of a member."""

    address: _Address


class Member(Document):
    """A member of the cluster, and how far its log has caught up.

    `version` is the release of raftkv that it last reported.

    A learner doesn't replace its predecessor while the predecessor has history that would be lost. The reason
    is in `waiting` if the delay will end by itself, and in `blocked` if it won't.
    """

    id: str
    address: str
    role: Literal["leader", "voter", "learner", "leaving"]
    match_index: Natural | None
    lag: Natural | None
    healthy: bool
    version: str | UnsetType | None = UNSET
    promote: bool | UnsetType = UNSET
    replaces: str | UnsetType | None = UNSET
    rejected: str | UnsetType = UNSET
    waiting: str | UnsetType = UNSET
    blocked: str | UnsetType = UNSET


class Members(Document):
    """The members of the cluster, according to the log entry at `index`."""

    members: list[Member]
    leader: str | None
    joint: bool
    index: Natural
    committed: bool


_CHANGED = json_only("The members after the change", Members)
_ERRORS: Errors = (ChangeRefused, *CLUSTER_ERRORS)


@routes.add(
    "GET /v1/cluster/members",
    TIMEOUT,
    returns=json_only("The members", Members),
    errors=(NoQuorum,),
    shows_state=True,
)
async def list_members(request: Request) -> Response:
    """List the members."""
    return json_response(request.database.node.members())


@routes.add(
    "POST /v1/cluster/members",
    TIMEOUT,
    body=fields(NewMember),
    returns=_CHANGED,
    errors=_ERRORS,
)
async def add_member(request: Request) -> Response:
    """Add a member. It votes once it has caught up."""
    body = await request.document(NewMember)
    replaces = None if body.replaces is None else node_id(body.replaces)
    change = AddLearner(node_id(body.id), peer_address(body.address), body.promote, replaces)
    return await _change(request, change, force=body.force)


@routes.add(
    "PUT /v1/cluster/members/{id}",
    NODE_ID,
    TIMEOUT,
    body=fields(NewAddress),
    returns=_CHANGED,
    errors=_ERRORS,
)
async def move_member(request: Request) -> Response:
    """Change a member's peer address."""
    address = peer_address((await request.document(NewAddress)).address)
    return await _change(request, Move(request[NODE_ID], address), force=False)


@routes.add("DELETE /v1/cluster/members/{id}", NODE_ID, TIMEOUT, _FORCE, returns=_CHANGED, errors=_ERRORS)
async def remove_member(request: Request) -> Response:
    """Remove a member."""
    return await _change(request, Remove(request[NODE_ID]), force=request[_FORCE])


@routes.add(
    "POST /v1/cluster/members/{id}/promote", NODE_ID, TIMEOUT, _FORCE, returns=_CHANGED, errors=_ERRORS
)
async def promote_member(request: Request) -> Response:
    """Make a learner a voter."""
    return await _change(request, Promote(request[NODE_ID]), force=request[_FORCE])


async def _change(request: Request, change: MembershipChange, *, force: bool) -> Response:
    node = request.database.node
    index = await node.change_members(change, force=force, deadline=request.deadline)
    return json_response({"index": index, **node.members()})


def peer_address(value: str) -> str:
    """Check and normalize a peer address, which is HOST:PORT. Raises ``BadRequest``."""
    try:
        address = Address.parse(value, "address")
    except StartError:
        raise BadRequest("address must be the node's peer address, as HOST:PORT") from None
    if address.is_anywhere:
        raise BadRequest(
            f"other nodes can't connect to {address}, a wildcard address: give the node's host name or IP"
        )
    return str(address)
