"""``GET /v1/activity``: the busiest users, clients and prefixes, and the slow requests, across all nodes.

The node that receives the request queries all other nodes with the user's credentials, and merges their
reports. In a sharded store, this includes the nodes of all *groups*, the clusters among which the keys are
divided. The CLI and the dashboard therefore need to reach only one node, even behind a load balancer.

It uses their REST API, because peer messages don't reach other groups. Metrics can't replace this, because
keys and users are secret, and too many.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from raftkv.api.http.documents import ApiDocument
from raftkv.api.http.parameters import TIMEOUT
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response, json_response
from raftkv.api.http.routes import RouteTable, json_response_spec
from raftkv.api.stats.request_stats import DIMENSIONS, MAX_SLOW_REQUESTS, Dimension, SlowRequest
from raftkv.errors import RaftkvError

routes = RouteTable("nodes", served_by="own_cluster")

# Timeout for the other nodes' reports.
_REPORT_TIMEOUT_S = 2.0
_MAX_TOP_ENTRIES = 10
# More prefixes are considered than reported, because redundant ones are omitted.
_MAX_CANDIDATE_PREFIXES = 10 * _MAX_TOP_ENTRIES
_VERSION_MISMATCH_REASON = "it runs another version of raftkv, whose report this node can't read"

# A prefix is omitted if a single longer prefix accounts for this share of its requests.
_DOMINANT_PREFIX_SHARE = 0.9


class ActivityReport(ApiDocument, forbid_unknown_fields=False):
    """Client requests in the last minute, and the most recent slow requests.

    `nodes`, `users`, `clients` and `prefixes` map names to request counts, busiest first. On a busy node, the
    counts are estimates. `warnings` lists nodes that have a slow disk or whose report is missing.
    """

    nodes: dict[str, int]
    users: dict[str, int]
    clients: dict[str, int]
    prefixes: dict[str, int]
    slow: list[SlowRequest]
    warnings: list[str]


class _RemoteNode(NamedTuple):
    """A node to query. ``group`` is None for a member of this cluster, and ``url`` is None if unknown."""

    display_name: str
    group: str | None
    url: str | None


@routes.add(
    "GET /v1/activity",
    TIMEOUT,
    returns=json_response_spec("The activity", ActivityReport),
    reports_status=True,
)
async def get_activity(request: Request) -> Response:
    """Show the sources of load and the slow requests on all nodes of all groups.

    Requires the `admin` permission.
    """
    if (session := request.database.session) is not None:
        session.require_admin()
    # This request waits for other nodes, so it must not be reported as slow itself.
    request.exchange.is_long_running = True
    local_report = _build_local_report(request)
    if request.is_forwarded:
        # Another node is collecting the reports, and only needs this one.
        return json_response(local_report)
    request.deadline = min(request.deadline, asyncio.get_running_loop().time() + _REPORT_TIMEOUT_S)
    reports = [local_report]
    remote_nodes = list(_iter_remote_nodes(request))
    results = await asyncio.gather(
        *(_fetch_report(request, node) for node in remote_nodes), return_exceptions=True
    )
    for node, result in zip(remote_nodes, results, strict=True):
        if isinstance(result, BaseException):
            raise result
        # If two URLs lead to the same node, don't count its requests twice.
        is_duplicate = any(result.nodes.keys() & report.nodes.keys() for report in reports)
        reports.append(
            _build_unavailable_node_report(node, "another node responds at its URL")
            if is_duplicate
            else result
        )
    return json_response(_merge_reports(reports))


def _build_local_report(request: Request) -> ActivityReport:
    stats = request.context.request_metrics.stats
    node_id = request.database.node_interface.node_id
    qualified_name = _qualify_node_name(request, node_id)
    users, clients, prefixes = map(stats.get_top_counts, DIMENSIONS)
    slow_requests = [
        msgspec.structs.replace(slow_request, node=qualified_name) for slow_request in stats.slow_requests
    ]
    disk_warning = (
        request.database.privileged_node.brief_status().get("warnings", {}).get(f"{node_id}/disk_slow")
    )
    # The warning reads "Slow disk on NODE: ...". Substitute the qualified name.
    warnings = [disk_warning.replace(f" {node_id}:", f" {qualified_name}:")] if disk_warning else []
    return ActivityReport(
        nodes={qualified_name: stats.count_recent_requests()},
        users=users,
        clients=clients,
        prefixes=prefixes,
        slow=slow_requests,
        warnings=warnings,
    )


def _qualify_node_name(request: Request, node_id: str) -> str:
    """Prefix a member's id with this cluster's group, if any, because ids are only unique within a group."""
    shards = request.database.sharding.local_shard_state
    return node_id if shards is None else f"{shards.group_name}/{node_id}"


def _iter_remote_nodes(request: Request) -> Iterator[_RemoteNode]:
    """Yield the other members of this cluster, and then the nodes of all other groups."""
    for peer in request.database.privileged_node.peers():
        url = (peer.status or {}).get("internal_url") or peer.client_url
        yield _RemoteNode(_qualify_node_name(request, peer.node), group=None, url=url)
    table = request.database.sharding.table
    shards = request.database.sharding.local_shard_state
    if table is not None and shards is not None:
        for name, group in table.groups.items():
            if name != shards.group_name:
                yield from (_RemoteNode(f"{url} of group {name}", name, url) for url in group.urls)


async def _fetch_report(request: Request, node: _RemoteNode) -> ActivityReport:
    """Fetch a node's local report. On failure, return an empty report with the reason as a warning."""
    if node.url is None:
        return _build_unavailable_node_report(node, "it hasn't connected to this node")
    if request.http.secure and not node.url.startswith("https:"):
        return _build_unavailable_node_report(node, "it doesn't use TLS, so credentials can't be sent to it")
    try:
        async with asyncio.timeout_at(request.deadline):
            body, _ = await request.context.forwarder.call_group(request, node.group, urls=[node.url])
        return msgspec.convert(body, ActivityReport)
    except TimeoutError:
        return _build_unavailable_node_report(node, "it didn't respond in time")
    except msgspec.ValidationError:
        return _build_unavailable_node_report(node, _VERSION_MISMATCH_REASON)
    except RaftkvError as error:
        # Only one node was queried, so strip the forwarder's introduction about the whole group.
        _, _, reason = error.detail.rpartition("no node of the group answers: ")
        return _build_unavailable_node_report(node, reason)


def _build_unavailable_node_report(node: _RemoteNode, reason: str) -> ActivityReport:
    warning = f"The requests of {node.display_name} are missing: {reason}"
    return ActivityReport(nodes={}, users={}, clients={}, prefixes={}, slow=[], warnings=[warning])


def _merge_reports(reports: Sequence[ActivityReport]) -> ActivityReport:
    def sum_counts(dimension: Dimension) -> Counter[str]:
        return sum((Counter[str](getattr(report, dimension)) for report in reports), Counter[str]())

    requests_by_node = Counter(
        {name: requests for report in reports for name, requests in report.nodes.items()}
    )
    slow_requests = sorted(
        (request for report in reports for request in report.slow), key=lambda request: request.time
    )
    return ActivityReport(
        nodes=dict(requests_by_node.most_common()),
        users=dict(sum_counts("users").most_common(_MAX_TOP_ENTRIES)),
        clients=dict(sum_counts("clients").most_common(_MAX_TOP_ENTRIES)),
        prefixes=_select_top_prefixes(sum_counts("prefixes")),
        slow=slow_requests[-MAX_SLOW_REQUESTS:],
        warnings=[warning for report in reports for warning in report.warnings],
    )


def _select_top_prefixes(requests_by_prefix: Counter[str]) -> dict[str, int]:
    """Return the busiest prefixes, omitting any prefix whose requests nearly all go to one longer prefix.

    For example, if ``app/`` has 100 requests and ``app/users/`` has 95 of them, ``app/`` is omitted.
    """
    busiest = requests_by_prefix.most_common(_MAX_CANDIDATE_PREFIXES)

    def is_redundant(prefix: str, requests: int) -> bool:
        longer_prefix_counts = (
            count for name, count in busiest if name != prefix and name.startswith(prefix)
        )
        return (
            prefix.endswith(("/", ":"))
            and max(longer_prefix_counts, default=0) >= _DOMINANT_PREFIX_SHARE * requests
        )

    selected = [(prefix, requests) for prefix, requests in busiest if not is_redundant(prefix, requests)]
    return dict(selected[:_MAX_TOP_ENTRIES])
