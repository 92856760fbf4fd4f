"""``/v1/prometheus/services``: the instances of services, in the format of Prometheus' HTTP discovery.

Rules:

- Prometheus rejects a whole list if one label in it is invalid. So every instance must give valid labels.
- All labels begin with ``__meta_raftkv_``, so that an instance's metadata can't change how it is scraped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from heapq import merge
from typing import Any

import msgspec

from raftkv.api.http.documents import ApiDocument
from raftkv.api.http.memory_reservation import ITEM_BYTES
from raftkv.api.http.parameters import READ_PARAMS, SERVICE_NAME
from raftkv.api.http.request import Request
from raftkv.api.http.response import AnyResponse
from raftkv.api.http.routes import RouteTable, response_spec
from raftkv.api.rest.pages import read_page
from raftkv.api.rest.services import StoredInstance
from raftkv.api.sharding.scatter_gather import gather_from_groups
from raftkv.database import prefix_end
from raftkv.database.large_requests import TimeSlicer
from raftkv.state_machine.store.locks import SERVICE, LockId

routes = RouteTable("services")

_LABEL_PREFIX = "__meta_raftkv_"
_INVALID_LABEL_CHARS = re.compile(r"[^A-Za-z0-9_]")
_URL = re.compile(r"https?://(?:[^/?#]*@)?([^/?#]+)")

# As labels, metadata with short names and values takes about this many times as much memory.
_LABEL_GROWTH = 10


class TargetGroup(ApiDocument):
    """An instance of a service, as Prometheus reads it."""

    targets: list[str]
    labels: dict[str, str]


_RETURNS_TARGETS = response_spec(
    "A target for each running instance", {"type": "array", "items": TargetGroup}
)


@routes.add("GET /v1/prometheus/services", *READ_PARAMS, returns=_RETURNS_TARGETS)
async def list_all_targets(request: Request) -> AnyResponse:
    """List the instances of all services for Prometheus' `http_sd_configs`."""

    async def read() -> tuple[list[TargetGroup], int]:
        view = request.database.open_range(SERVICE, prefix_end(SERVICE), partial=True)
        page = await read_page(request, view, None)
        rows = [(key, item.value) for key, item in page.items]
        return await _build_target_groups(request, rows, page.size_bytes), view.revision

    def decode(part: Any) -> tuple[list[TargetGroup], int]:
        return msgspec.convert(part, list[TargetGroup]), 0

    parts = await gather_from_groups(request, read, decode)
    merged = merge(
        *(groups for groups, _ in parts), key=lambda group: group.labels[f"{_LABEL_PREFIX}service"]
    )
    return await _respond_with_targets(request, await TimeSlicer().collect(merged), parts[0][1])


@routes.add("GET /v1/prometheus/services/{name}", SERVICE_NAME, *READ_PARAMS, returns=_RETURNS_TARGETS)
async def list_targets(request: Request) -> AnyResponse:
    """List the instances of one service for Prometheus' `http_sd_configs`."""
    await request.ensure_fresh()
    entries = request.database.locks.get_entries(LockId(SERVICE, request[SERVICE_NAME]))
    rows = [(entry.key, entry.value) for entry in entries]
    revision = request.database.revision
    return await _respond_with_targets(
        request, await _build_target_groups(request, rows, entries.size_bytes), revision
    )


async def _build_target_groups(
    request: Request, rows: list[tuple[bytes, bytes]], size_bytes: int
) -> list[TargetGroup]:
    """Convert the keys and values of instances, which total ``size_bytes``. Raises ``MemoryUnavailable``."""
    request.reserve_memory(_LABEL_GROWTH * size_bytes + ITEM_BYTES * len(rows))
    return await TimeSlicer().collect(_build_target_group(key, value) for key, value in rows)


def _build_target_group(key: bytes, value: bytes) -> TargetGroup:
    service, _, instance_id = key.removeprefix(SERVICE).decode(errors="backslashreplace").partition("\0")
    stored = msgspec.json.decode(value, type=StoredInstance)
    labels = {"service": service, "id": instance_id, "address": stored.address}
    labels.update(_iter_meta_labels(msgspec.json.decode(stored.meta)))
    # A target is HOST:PORT, but an instance may have registered a URL.
    url = _URL.match(stored.address)
    return TargetGroup(
        [url[1] if url else stored.address], {_LABEL_PREFIX + name: labels[name] for name in labels}
    )


def _iter_meta_labels(meta: object) -> Iterable[tuple[str, str]]:
    """A label for each field of an object, except for nulls. Values that aren't text are given in JSON."""
    for name, value in meta.items() if isinstance(meta, dict) else ():
        if value is not None:
            text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
            yield f"meta_{_INVALID_LABEL_CHARS.sub('_', name)}", text


async def _respond_with_targets(request: Request, groups: list[TargetGroup], revision: int) -> AnyResponse:
    return await request.respond_large(groups, revision, ITEM_BYTES * len(groups))
