"""Ask nodes for their status, each on its own, so that a node that hangs doesn't delay the others."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raftkv.cli.cluster import Cluster
from raftkv.client.encoding import json_object
from raftkv.client.errors import read_error
from raftkv.client.http.connections import Connections
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.endpoints import Endpoints, parse_endpoint
from raftkv.client.http.http1 import NoReply, NotSent, TlsFailed
from raftkv.client.requests import Reply, Request
from raftkv.errors import RaftkvError


@dataclass(frozen=True, slots=True)
class Look:
    """The status of the node at ``endpoint``, or the reason why there is none."""

    endpoint: str
    report: Mapping[str, Any] | None
    reason: str
    rejection: RaftkvError | None = None  # if the node has answered with an error
    has_tls_failed: bool = False


async def exchange(endpoint: str, request: Request, timeout_s: float) -> Reply:
    """One attempt at one node, of any cluster. Raises ``NotSent`` or ``NoReply``."""
    headers = {**request.headers, **Credentials().headers()}
    once = request._replace(headers=headers, repeatable=False)  # so that the connection is closed at the end
    return Reply(endpoint, *await Connections().exchange(once, endpoint, timeout_s))


async def look_at(endpoint: str, timeout_s: float) -> Look:
    """Ask one node, of any cluster, for ``/v1/status``. Raises nothing."""
    try:
        reply = await exchange(endpoint, Request("GET", "/v1/status"), timeout_s)
    except (NotSent, NoReply) as failure:
        return Look(endpoint, None, str(failure), has_tls_failed=isinstance(failure, TlsFailed))
    if 400 <= reply.status < 500:  # such as without credentials, or without TLS
        error = read_error(reply)
        return Look(endpoint, None, error.detail, error)
    if reply.status != 200:
        return Look(endpoint, None, f"answered {reply.status}")
    report = json_object(reply.body)
    return Look(endpoint, report, "not a raftkv node" if report is None else "")


def look_at_all(endpoints: Iterable[str], timeout_s: float) -> list[Look]:
    """Ask all nodes at the same time. Returns their answers in the given order."""

    async def look() -> list[Look]:
        return await asyncio.gather(*(look_at(endpoint, timeout_s) for endpoint in endpoints))

    return asyncio.run(look())


def advertised(endpoints: Sequence[str], timeout_s: float) -> Sequence[str]:
    """``endpoints``, and the client URLs of all members that may get credentials, too."""
    known = Endpoints(endpoints)
    try:
        members = Cluster(endpoints, timeout_s).call(Request("GET", "/v1/cluster", timed=False))["members"]
        known.learn([parse_endpoint(member["url"]) for member in members if member["url"]])
    except (RaftkvError, ValueError, KeyError, TypeError):
        pass
    return known.all
