"""``/v1/cluster/members``: list, add, promote, remove and move members."""

from __future__ import annotations

from aiohttp.web import Response

from raftkv.api.http.parameters import CLUSTER_ERRORS, NODE_ID, TIMEOUT, Errors, flag, node_id
from raftkv.api.http.request import Request
from raftkv.api.http.response import json_response
from raftkv.api.http.routes import Routes, fields, json_only
from raftkv.api.http.schema import FLAG, NODE_FIELD, array, component, number, or_null, record, text
from raftkv.config import Address
from raftkv.consensus.types import AddLearner, Change, Move, Promote, Remove
from raftkv.errors import BadRequest, ChangeRefused, StartError

routes = Routes("members")

_FORCE = flag("force", "Proceed even if too few working voters remain")
_ADDRESS = text(examples=["10.0.0.4:9001"])
_MEMBER = record(
    {
        "id": text(),
        "address": text(),
        "role": text(enum=["leader", "voter", "learner", "leaving"]),
        "match_index": or_null(number()),
        "lag": or_null(number()),
        "healthy": FLAG,
    },
    {"promote": FLAG, "replaces": or_null(text()), "rejected": text()},
)
_MEMBERS = component(
    "Members",
    record(
        {
            "members": array(_MEMBER),
            "leader": or_null(text()),
            "joint": FLAG,
            "index": number(),
            "committed": FLAG,
        }
    ),
)
_CHANGED = json_only("The members after the change", _MEMBERS)
_ERRORS: Errors = (ChangeRefused, *CLUSTER_ERRORS)


@routes.add("GET /v1/cluster/members", TIMEOUT, returns=json_only("The members", _MEMBERS), shows_state=True)
async def list_members(request: Request) -> Response:
    """List the members."""
    return json_response(request.database.service.members())


@routes.add(
    "POST /v1/cluster/members",
    TIMEOUT,
    body=fields(
        component(
            "NewMember",
            record(
                {"id": NODE_FIELD, "address": _ADDRESS},
                {"promote": FLAG, "replaces": or_null(NODE_FIELD), "force": FLAG},
            ),
        )
    ),
    returns=_CHANGED,
    errors=_ERRORS,
)
async def add_member(request: Request) -> Response:
    """Add a member. It votes once it has caught up."""
    body = await request.document()
    replaces = body.get("replaces")
    change = AddLearner(
        node_id(body["id"]),
        peer_address(body["address"]),
        body.get("promote", True),
        None if replaces is None else node_id(replaces),
    )
    return await _change(request, change, force=body.get("force", False))


@routes.add(
    "PUT /v1/cluster/members/{id}",
    NODE_ID,
    TIMEOUT,
    body=fields(component("NewAddress", record({"address": _ADDRESS}))),
    returns=_CHANGED,
    errors=_ERRORS,
)
async def move_member(request: Request) -> Response:
    """Change a member's peer address."""
    address = peer_address((await request.document())["address"])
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


async def _change(request: Request, change: Change, *, force: bool) -> Response:
    service = request.database.service
    index = await service.change_members(change, force=force, deadline=request.deadline)
    return json_response({"index": index, **service.members()})


def peer_address(value: str) -> str:
    """HOST:PORT. Raises ``BadRequest``."""
    try:
        address = Address.parse(value, "address")
    except StartError:
        raise BadRequest("address must be the node's peer address, as HOST:PORT") from None
    if address.is_anywhere:
        raise BadRequest(
            f"other nodes can't connect to {address}, a wildcard address: give the node's host name or IP"
        )
    return str(address)
