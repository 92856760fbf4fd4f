"""``GET /v1/activity``: the busiest users, clients and prefixes, and the slow requests, of all nodes.

The node that is asked asks all others, with the user's credentials. So one reachable node is enough for the
command line and the dashboard, also behind a load balancer (decision 119).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from raftkv.api.http.documents import ApiDocument
from raftkv.api.http.parameters import TIMEOUT
from raftkv.api.http.request import Request
from raftkv.api.http.request_stats import DIMENSIONS, MAX_SLOW_REQUESTS, Dimension, SlowRequest
from raftkv.api.http.response import Response, json_response
from raftkv.api.http.routes import RouteTable, json_response_spec
from raftkv.errors import RaftkvError

routes = RouteTable("nodes", served_by="own_cluster")

# The other nodes must answer within this time.
_REPORT_TIMEOUT_S = 2.0
_MAX_TOP_ENTRIES = 10
_VERSION_MISMATCH_REASON = "it runs another version of raftkv, whose report this node can't read"

# A prefix is left out if a longer one has this share of its requests.
_DOMINANT_PREFIX_SHARE = 0.9


class ActivityReport(ApiDocument, forbid_unknown_fields=False):
    """The requests that clients have sent in the last minute, and the latest slow ones.

    `nodes`, `users`, `clients` and `prefixes` map names to requests, the busiest first. On a busy node, the
    numbers are estimates. `warnings` name the nodes that have a slow disk, and those that are missing.
    """

    nodes: dict[str, int]
    users: dict[str, int]
    clients: dict[str, int]
    prefixes: dict[str, int]
    slow: list[SlowRequest]
    warnings: list[str]


class _RemoteNode(NamedTuple):
    """Another node. ``group`` is None in this cluster, and ``url`` is None if it is unknown."""

    name: str
    group: str | None
    url: str | None


@routes.add(
    "GET /v1/activity", TIMEOUT, returns=json_response_spec("The activity", ActivityReport), shows_state=True
)
async def get_activity(request: Request) -> Response:
    """Show who makes the load, and which requests were slow, on all nodes of all groups.

    It needs the permission `admin`.
    """
    if (session := request.database.session) is not None:
        session.require_admin()
    request.exchange.is_long_running = True
    own = _build_local_report(request)
    if request.is_forwarded:
        return json_response(own)
    request.deadline = min(request.deadline, asyncio.get_running_loop().time() + _REPORT_TIMEOUT_S)
    reports = [own]
    others = list(_iter_remote_nodes(request))
    answers = await asyncio.gather(*(_fetch_report(request, node) for node in others), return_exceptions=True)
    for node, found in zip(others, answers, strict=True):
        if isinstance(found, BaseException):
            raise found
        is_repeated = any(found.nodes.keys() & each.nodes.keys() for each in reports)
        reports.append(
            _build_placeholder_report(node, "another node answers at its URL") if is_repeated else found
        )
    return json_response(_merge_reports(reports))


def _build_local_report(request: Request) -> ActivityReport:
    activity = request.context.request_metrics.stats
    node = request.database.service.node_id
    name = _qualify_node_name(request, node)
    users, clients, prefixes = map(activity.most_common, DIMENSIONS)
    slow = [msgspec.structs.replace(each, node=name) for each in activity.slow_requests]
    slow_disk = request.database.node.brief_status().get("warnings", {}).get(f"{node}/disk_slow")
    warnings = [slow_disk.replace(f" {node}:", f" {name}:")] if slow_disk else []
    return ActivityReport({name: activity.count_recent_requests()}, users, clients, prefixes, slow, warnings)


def _qualify_node_name(request: Request, node: str) -> str:
    """Return the name of a member of this cluster. Members of different groups may have the same id."""
    shards = request.database.sharding.shards
    return node if shards is None else f"{shards.group}/{node}"


def _iter_remote_nodes(request: Request) -> Iterator[_RemoteNode]:
    for peer in request.database.node.peers():
        url = (peer.status or {}).get("internal_url") or peer.client_url
        yield _RemoteNode(_qualify_node_name(request, peer.node), None, url)
    table = request.database.sharding.table
    shards = request.database.sharding.shards
    if table is not None and shards is not None:
        for name, group in table.groups.items():
            if name != shards.group:
                yield from (_RemoteNode(f"{url} of group {name}", name, url) for url in group.urls)


async def _fetch_report(request: Request, node: _RemoteNode) -> ActivityReport:
    """Return a node's own report, or an empty one that says why it is missing."""
    if node.url is None:
        return _build_placeholder_report(node, "it hasn't connected to this node")
    if request.http.secure and not node.url.startswith("https:"):
        return _build_placeholder_report(node, "it has no TLS, so it gets no credentials")
    try:
        async with asyncio.timeout_at(request.deadline):
            found, _ = await request.context.forwarder.call_group(request, node.group, urls=[node.url])
        return msgspec.convert(found, ActivityReport)
    except TimeoutError:
        return _build_placeholder_report(node, "it didn't answer in time")
    except msgspec.ValidationError:
        return _build_placeholder_report(node, _VERSION_MISMATCH_REASON)
    except RaftkvError as error:
        return _build_placeholder_report(node, error.detail.rpartition("no node of the group answers: ")[2])


def _build_placeholder_report(node: _RemoteNode, reason: str) -> ActivityReport:
    return ActivityReport({}, {}, {}, {}, [], [f"The requests of {node.name} are missing: {reason}"])


def _merge_reports(reports: Sequence[ActivityReport]) -> ActivityReport:
    def total(kind: Dimension) -> Counter[str]:
        return sum((Counter[str](getattr(each, kind)) for each in reports), Counter[str]())

    nodes = Counter({name: requests for each in reports for name, requests in each.nodes.items()})
    slow = sorted((request for each in reports for request in each.slow), key=lambda each: each.time)
    return ActivityReport(
        nodes=dict(nodes.most_common()),
        users=dict(total("users").most_common(_MAX_TOP_ENTRIES)),
        clients=dict(total("clients").most_common(_MAX_TOP_ENTRIES)),
        prefixes=_select_top_prefixes(total("prefixes")),
        slow=slow[-MAX_SLOW_REQUESTS:],
        warnings=[text for each in reports for text in each.warnings],
    )


def _select_top_prefixes(prefixes: Counter[str]) -> dict[str, int]:
    """Return the busiest prefixes, without those whose requests are nearly all for one longer prefix."""
    busiest = prefixes.most_common(10 * _MAX_TOP_ENTRIES)

    def is_explained(prefix: str, requests: int) -> bool:
        longer = (count for name, count in busiest if name != prefix and name.startswith(prefix))
        return prefix.endswith(("/", ":")) and max(longer, default=0) >= _DOMINANT_PREFIX_SHARE * requests

    return dict([each for each in busiest if not is_explained(*each)][:_MAX_TOP_ENTRIES])
