"""``ROUTES`` lists all REST routes. A module's handlers are served once it is in ``_ROUTE_MODULES``."""

from __future__ import annotations

from functools import cache

import msgspec

from raftkv.api.admin import (
    activity,
    cluster,
    dashboard,
    groups,
    imports,
    members,
    metrics,
    probes,
    roles,
    shards,
    snapshot,
    tokens,
    users,
)
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import RouteTable, json_response_spec
from raftkv.api.rest import (
    history,
    job_stories,
    kv,
    leases,
    locks,
    prometheus,
    queues,
    ranges,
    schedules,
    services,
    socket,
    txn,
    watch,
)

# This module's own route, which no other group serves.
routes = RouteTable(openapi_tag="nodes", served_by="own_cluster")


@routes.add(
    "GET /openapi.json", returns=json_response_spec("The document", {"type": "object"}), reports_status=True
)
async def get_description(request: Request) -> Response:
    """Download this OpenAPI document."""
    return Response(headers={"Content-Type": "application/json"}, body=_encode_openapi_document())


@cache
def _encode_openapi_document() -> bytes:
    from raftkv.api.http.openapi import build_openapi_document  # noqa: PLC0415 - rarely requested

    return msgspec.json.encode(build_openapi_document(ROUTES)) + b"\n"


_ROUTE_MODULES = (
    kv,
    ranges,
    watch,
    txn,
    history,
    leases,
    locks,
    queues,
    job_stories,
    schedules,
    services,
    prometheus,
    imports,
    cluster,
    probes,
    members,
    metrics,
    snapshot,
    users,
    roles,
    tokens,
    shards,
    groups,
    dashboard,
    socket,
    activity,
)
ROUTES = [
    *routes.routes,
    *locks.election_routes.routes,
    *(route for module in _ROUTE_MODULES for route in module.routes.routes),
]
