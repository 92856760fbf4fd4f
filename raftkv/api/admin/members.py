"""``/v1/cluster/members``: list, add, promote, remove and move members.

A new member starts as a *learner*, which receives the log but doesn't vote. Promotion makes it a voter. To
*move* a member means to change its peer address.
"""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from raftkv.api.http.documents import (
    ApiDocument,
    NodeName,
    NonNegativeInt,
)
from raftkv.api.http.parameters import CLUSTER_ERRORS, NODE_ID, TIMEOUT, ErrorTypes, flag_param, parse_node_id
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response, json_response
from raftkv.api.http.routes import RouteTable, body_spec, json_response_spec
from raftkv.base.addresses import format_brackets_hint
from raftkv.config import Address
from raftkv.consensus.types import AddLearner, MembershipChange, PromoteLearner, RemoveMember, UpdateAddress
from raftkv.errors import BadRequest, ChangeRefused, FatalNodeError, NoQuorum, ShuttingDown

routes = RouteTable("members", served_by="own_cluster")

_FORCE = flag_param("force", "Proceed even if too few working voters remain, or history is lost")
_PeerAddress = Annotated[str, Meta(examples=["10.0.0.4:9001"])]


class AddMemberRequest(ApiDocument):
    """A node to add to the cluster, with its peer address."""

    id: NodeName
    address: _PeerAddress
    # Whether to promote the learner automatically once it has caught up.
    promote: bool = True
    # The new member's predecessor: a member that is removed when the new one is promoted.
    replaces: NodeName | None = None
    force: bool = False


class MoveMemberRequest(ApiDocument):
    """The new peer address of a member."""

    address: _PeerAddress


class Member(ApiDocument):
    """A cluster member and its replication progress.

    `version` is the raftkv release that it last reported. A member is `catching_up` if it needs a snapshot,
    or lacks entries that were committed about five seconds ago. It may be `healthy` meanwhile.

    A learner doesn't replace its predecessor while the predecessor has history that would be lost. The reason
    is in `waiting` if the delay will end automatically, and in `blocked` if it won't. A learner is also
    `blocked` if its release is too old for the cluster's feature level, or if it runs without the cluster's
    custom state machine.
    """

    id: str
    address: str
    role: Literal["leader", "voter", "learner", "leaving"]
    match_index: NonNegativeInt | None
    lag: NonNegativeInt | None
    healthy: bool
    catching_up: bool | UnsetType = UNSET
    version: str | UnsetType | None = UNSET
    # ``promote`` and ``replaces`` are as in ``AddMemberRequest``.
    promote: bool | UnsetType = UNSET
    replaces: str | UnsetType | None = UNSET
    # The reason, if the connection between this node and the member was rejected.
    rejected: str | UnsetType = UNSET
    waiting: str | UnsetType = UNSET
    blocked: str | UnsetType = UNSET


class MembersResponse(ApiDocument):
    """The members of the cluster, according to the log entry at `index`."""

    members: list[Member]
    leader: str | None
    # Whether a membership change is in joint consensus.
    joint: bool
    index: NonNegativeInt
    # Whether the entry at ``index`` is committed.
    committed: bool


_RETURNS_MEMBERS = json_response_spec("The members after the change", MembersResponse)
_ERRORS: ErrorTypes = (ChangeRefused, *CLUSTER_ERRORS)


@routes.add(
    "GET /v1/cluster/members",
    TIMEOUT,
    returns=json_response_spec("The members", MembersResponse),
    errors=(NoQuorum, ShuttingDown),
    reports_status=True,
)
async def list_members(request: Request) -> Response:
    """List the members."""
    return json_response(request.database.privileged_node.members())


@routes.add(
    "POST /v1/cluster/members",
    TIMEOUT,
    body=body_spec(AddMemberRequest),
    returns=_RETURNS_MEMBERS,
    errors=_ERRORS,
)
async def add_member(request: Request) -> Response:
    """Add a member. It votes once it has caught up."""
    body = await request.parse_body(AddMemberRequest)
    replaces = None if body.replaces is None else parse_node_id(body.replaces)
    change = AddLearner(parse_node_id(body.id), parse_peer_address(body.address), body.promote, replaces)
    return await _change_membership(request, change, force=body.force)


@routes.add(
    "PUT /v1/cluster/members/{id}",
    NODE_ID,
    TIMEOUT,
    body=body_spec(MoveMemberRequest),
    returns=_RETURNS_MEMBERS,
    errors=_ERRORS,
)
async def move_member(request: Request) -> Response:
    """Change a member's peer address."""
    address = parse_peer_address((await request.parse_body(MoveMemberRequest)).address)
    return await _change_membership(request, UpdateAddress(request[NODE_ID], address), force=False)


@routes.add(
    "DELETE /v1/cluster/members/{id}", NODE_ID, TIMEOUT, _FORCE, returns=_RETURNS_MEMBERS, errors=_ERRORS
)
async def remove_member(request: Request) -> Response:
    """Remove a member."""
    return await _change_membership(request, RemoveMember(request[NODE_ID]), force=request[_FORCE])


@routes.add(
    "POST /v1/cluster/members/{id}/promote",
    NODE_ID,
    TIMEOUT,
    _FORCE,
    returns=_RETURNS_MEMBERS,
    errors=_ERRORS,
)
async def promote_member(request: Request) -> Response:
    """Make a learner a voter."""
    return await _change_membership(request, PromoteLearner(request[NODE_ID]), force=request[_FORCE])


async def _change_membership(request: Request, change: MembershipChange, *, force: bool) -> Response:
    return json_response(
        await request.database.change_and_list_members(change, force=force, deadline=request.deadline)
    )


def parse_peer_address(value: str) -> str:
    """Validate and normalize a HOST:PORT peer address. Raises ``BadRequest``."""
    try:
        address = Address.parse(value, "address")
    except FatalNodeError:
        raise BadRequest(
            f"address must be the node's peer address, as HOST:PORT{format_brackets_hint(value)}"
        ) from None
    if address.is_anywhere:
        raise BadRequest(
            f"other nodes can't connect to {address}, a wildcard address: give the node's host name or IP"
        )
    return str(address)
