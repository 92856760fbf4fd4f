"""The dashboard at ``/ui``, and ``/v1/overview``, which the dashboard polls twice a second."""

import asyncio
from typing import Any

import msgspec

from raftkv import dashboard
from raftkv.api.http.origin_check import get_member_origins
from raftkv.api.http.parameters import flag_param, string_param, string_schema
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import ResponseSpec, RouteTable, json_response_spec
from raftkv.database.auth.permissions import ADMIN_PERMISSIONS, KEY_ACTIONS
from raftkv.database.auth.sessions import Session
from raftkv.errors import NotFound
from raftkv.protocol.json_bytes import encode_text_or_base64
from raftkv.state_machine.store.row import to_client_key

routes = RouteTable("nodes", served_by="own_cluster")

_MAX_RECENT_EVENT_AGE_S = 5.0
_FILE_NAME = string_param(
    "file", "The file's name", string_schema(pattern=r"^[a-z]+\.(js|css|svg)$"), location="path"
)
_ALL_EVENTS = flag_param(
    "all_events", f"Also return events that are older than {_MAX_RECENT_EVENT_AGE_S:g} seconds"
)
_CHECK_GROUPS = flag_param("groups", "Also query all groups, and return those that don't respond")
_GROUPS_TIMEOUT_S = 1.0
_PEER_FIELDS = (
    "role",
    "term",
    "leader",
    "commit_index",
    "last_applied",
    "last_index",
    "disk_full",
    "avoids_leadership",
    "catching_up",
    "warnings",
    "version",
)


@routes.add(
    "GET /ui", returns=ResponseSpec("The page", {"text/html": {}}), ignores_query=True, is_public=True
)
async def get_dashboard(request: Request) -> Response:
    """Open the dashboard.

    The page contains no data. It prompts for credentials if they are required.
    """
    return _respond_with_page(request, "/ui")


@routes.add(
    "GET /ui/{file}",
    _FILE_NAME,
    returns=ResponseSpec("The file", {"*/*": {}}),
    errors=(NotFound,),
    ignores_query=True,
    is_public=True,
)
async def get_dashboard_file(request: Request) -> Response:
    """Download a script or style sheet of the dashboard."""
    if not request[_FILE_NAME]:
        return _respond_with_page(request, "/ui/")
    if (static_file := dashboard.get_static_file(request[_FILE_NAME])) is None:
        raise NotFound("there is no such file; the dashboard is at /ui")
    headers, body = static_file
    return Response(headers=headers, body=body)


def _respond_with_page(request: Request, path: str) -> Response:
    headers, body = dashboard.render_page(path, get_member_origins(request.database))
    return Response(headers=headers, body=body)


@routes.add(
    "GET /v1/overview",
    _ALL_EVENTS,
    _CHECK_GROUPS,
    returns=json_response_spec("The overview", {"type": "object"}),
    reports_status=True,
)
async def get_overview(request: Request) -> Response:
    """Show this node, its peers, recent events, and the user's permissions.

    For the dashboard: the format may change.
    """
    database = request.database
    metrics = database.privileged_node.metrics
    table = database.sharding.table
    overview = {
        **database.privileged_node.brief_status(),
        "peers": [
            {
                "node": peer.node,
                "url": peer.client_url,
                "connected": peer.connected,
                "age_ms": peer.status_age_ms,
                **{name: (peer.status or {}).get(name) for name in _PEER_FIELDS},
            }
            for peer in database.privileged_node.peers()
        ],
        # The number of commits and their total duration, from the latency histogram.
        "commits": sum(metrics.commit_latency.counts),
        "commit_s": metrics.commit_latency.sum,
        # In a sharded store, each cluster is a named group, and a versioned table maps shards to groups.
        "group": None
        if database.sharding.local_shard_state is None
        else database.sharding.local_shard_state.group_name,
        "shards_version": 0 if table is None else table.version,
        **metrics.events.build_report(float("inf") if request[_ALL_EVENTS] else _MAX_RECENT_EVENT_AGE_S),
        "user": _describe_user(database.session),
    }
    if request[_CHECK_GROUPS]:
        deadline = asyncio.get_running_loop().time() + _GROUPS_TIMEOUT_S
        overview["silent_groups"] = await database.sharding.find_unresponsive_groups(deadline)
    if not request[_ALL_EVENTS]:
        # Routine polls would flood the audit log. The dashboard sets ``all_events`` on its first poll of each
        # node, and after a gap in that node's responses, so those polls are still audited.
        request.exchange.audit_record.skip_audit_log = True
    return Response(
        headers={"Content-Type": "application/json", "Cache-Control": "no-store"},
        body=msgspec.json.encode(overview),
    )


def _describe_user(session: Session | None) -> dict[str, Any]:
    """Return the user's name and permitted key ranges. Without a session, access is unrestricted."""
    access = ADMIN_PERMISSIONS if session is None else session.permissions
    ranges_by_action = {
        action.value: [
            encode_text_or_base64("start", to_client_key(start))
            | ({} if end is None else encode_text_or_base64("end", to_client_key(end)))
            for start, end in access.permitted_ranges(action)
        ]
        for action in KEY_ACTIONS
    }
    name = None if session is None else session.user
    return {"name": name, "is_admin": access.is_admin, "permissions": ranges_by_action}
