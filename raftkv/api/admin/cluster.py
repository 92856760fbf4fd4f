"""The state of a node and its cluster: status, members, leadership, liveness and readiness."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from aiohttp.web import Response

from raftkv.api.http.parameters import CLUSTER_ERRORS, TIMEOUT, flag
from raftkv.api.http.request import Request
from raftkv.api.http.response import json_response
from raftkv.api.http.routes import Routes, fields, json_only
from raftkv.api.http.schema import FLAG, array, component, number, or_null, record, text
from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum, NoSuccessor, ShuttingDown, TooManyRequests

routes = Routes("nodes")

_READY_TIMEOUT_S = 1.0
# What members report about themselves. None if it is missing or has another type.
_REPORTED = {
    "version": str,
    "protocol": int,
    "supported_level": int,
    "role": str,
    "term": int,
    "commit_index": int,
    "last_applied": int,
    "last_index": int,
    "revision": int,
}
_VERBOSE = flag("verbose", "Include the individual checks")
_OBJECT = {"type": "object"}
_STATUS = record(
    {
        **dict.fromkeys(("node", "version", "role", "cluster_id", "url", "peer_address"), text()),
        **dict.fromkeys(("leader", "leader_url", "alarm"), or_null(text())),
        **dict.fromkeys(("previous_cluster_ids", "members", "voters", "learners", "outgoing"), array(text())),
        **dict.fromkeys(("term", "commit_index", "last_applied", "last_index", "revision", "keys"), number()),
        **dict.fromkeys(("log", "snapshot", "disk"), _OBJECT),
        "log_stuck": FLAG,
        "consensus": text(enum=["raft", "paxos"]),
        "staleness_ms": or_null(number()),
        "certificate_expires_s": or_null({"type": "number"}),
        "client_cert_auth": FLAG,
        "uptime_s": {"type": "number"},
        "links": {"type": "object", "additionalProperties": record({"connected": FLAG})},
    },
    is_open=True,
)
_MEMBER = record(
    {
        "node": text(),
        **dict.fromkeys(("url", "peer_address"), or_null(text())),
        **{name: or_null(text() if kind is str else number()) for name, kind in _REPORTED.items()},
        "lag": or_null(number()),
        **dict.fromkeys(("connected", "votes"), FLAG),
    },
    {"reported_ms_ago": or_null(number())},
)
_CLUSTER = record(
    {
        **dict.fromkeys(("cluster_id", "node"), text()),
        **dict.fromkeys(("leader", "leader_url"), or_null(text())),
        **dict.fromkeys(("term", "connected", "failures_tolerated"), number()),
        "quorum": number(1),
        **dict.fromkeys(("joint", "has_quorum"), FLAG),
        "members": array(_MEMBER),
    }
)
_CHECKS = record(
    {"quorum": FLAG, "leader": or_null(text()), "links": {"type": "object", "additionalProperties": FLAG}}
)
_READINESS = component(
    "Readiness",
    record(
        {
            "status": text(enum=["ready", "stopping", "no quorum", "log stuck", "not in store"]),
            "node": text(),
        },
        {"checks": _CHECKS},
    ),
)


@routes.add("GET /v1/status", returns=json_only("The state", component("Status", _STATUS)), shows_state=True)
async def get_status(request: Request) -> Response:
    """Show this node's state."""
    return json_response(request.database.service.status())


@routes.add(
    "GET /v1/cluster", returns=json_only("The cluster", component("Cluster", _CLUSTER)), shows_state=True
)
async def get_cluster(request: Request) -> Response:
    """Show all members as this node sees them.

    The figures of the others are those that they reported `reported_ms_ago`, so their `lag` includes what was
    written since. Members that aren't connected have no role, whatever they last reported.
    """
    service = request.database.service
    own = service.status()
    peers = service.peers()
    voters = own.get("voters", [own["node"], *(peer.node for peer in peers)])
    majorities = [nodes for nodes in (voters, own.get("outgoing")) if nodes]  # two during a joint change
    members: list[dict[str, Any]] = []
    if own["node"] in own.get("members", voters):  # otherwise it isn't added yet, or was removed
        members.append(
            {
                "node": own["node"],
                "url": own["url"],
                "peer_address": own["peer_address"],
                "connected": True,
                **_reported(own),
            }
        )
    for peer in peers:
        members.append(
            {
                "node": peer.node,
                "url": peer.client_url,
                "peer_address": peer.address,
                "connected": peer.connected,
                **_reported(peer.status or {}),
                **({} if peer.connected else {"role": None}),
                "reported_ms_ago": None if peer.status_age_ms is None else round(peer.status_age_ms),
            }
        )
    commit_index = max([own["commit_index"], *(member["commit_index"] or 0 for member in members)])
    for member in members:
        applied = member["last_applied"]
        member["lag"] = None if applied is None else max(0, commit_index - applied)
        member["votes"] = any(member["node"] in nodes for nodes in majorities)
    members.sort(key=lambda member: str(member["node"]))
    connected = {member["node"] for member in members if member["connected"]}
    spare = min(
        (len(connected.intersection(nodes)) - (len(nodes) // 2 + 1) for nodes in majorities), default=-1
    )
    return json_response(
        {
            "cluster_id": own["cluster_id"],
            "node": own["node"],
            "leader": own["leader"],
            "leader_url": own["leader_url"],
            "term": own["term"],
            "members": members,
            "quorum": len(voters) // 2 + 1,
            "connected": len(connected),
            "joint": len(majorities) > 1,
            "failures_tolerated": max(0, spare),
            "has_quorum": spare >= 0,
        }
    )


def _reported(status: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value if type(value := status.get(name)) is kind else None for name, kind in _REPORTED.items()
    }


@routes.add(
    "POST /v1/cluster/leader",
    TIMEOUT,
    body=fields(component("Transfer", record(optional={"id": or_null(text())})), required=False),
    returns=json_only(
        "The new leader", component("Transferred", record({"leader": text(), "term": number()}))
    ),
    errors=(NoSuccessor, *CLUSTER_ERRORS),
)
async def transfer_leadership(request: Request) -> Response:
    """Transfer leadership to a node, or to the best follower."""
    target = (await request.document()).get("id")
    leader, term = await request.database.service.transfer(
        None if target is None else NodeId(target), request.deadline
    )
    return json_response({"leader": leader, "term": term})


@routes.add(
    "GET /livez",
    returns=json_only("It is", component("Liveness", record({"status": {"const": "ok"}, "node": text()}))),
    ignores_query=True,
    is_open=True,
)
async def get_liveness(request: Request) -> Response:
    """Check whether the process is running.

    Query parameters are ignored.
    """
    # NB: doesn't depend on a quorum, or an orchestrator would kill nodes that are only disconnected.
    return json_response({"status": "ok", "node": request.database.service.node_id})


@routes.add(
    "GET /readyz",
    _VERBOSE,
    returns=(json_only("It can", _READINESS), json_only("It can't", _READINESS, 503)),
    errors=(TooManyRequests, ShuttingDown),
    is_open=True,
)
async def get_readiness(request: Request) -> Response:
    """Check whether this node can serve requests.

    It can't without a quorum, or while the log is stuck: the leader has committed none of its new entries for
    five seconds. Nor if its group was removed or replaced. A restored group is ready, so that it can be
    confirmed through a load balancer.
    """
    service = request.database.service
    try:
        await service.barrier(asyncio.get_running_loop().time() + _READY_TIMEOUT_S)
        has_quorum = True
    except NoQuorum:
        has_quorum = False
    # It still serves while it stops, but should get no new requests.
    problems = {"stopping": service.stopping, "no quorum": not has_quorum, "log stuck": service.is_log_stuck}
    problems["not in store"] = request.database.sharding.has_left
    status = next((problem for problem, holds in problems.items() if holds), "ready")
    body: dict[str, Any] = {"status": status, "node": service.node_id}
    if request[_VERBOSE]:
        body["checks"] = {
            "quorum": has_quorum,
            "leader": service.leader,
            "links": {peer.node: peer.connected for peer in service.peers()},
        }
    return json_response(body, 200 if status == "ready" else 503)
