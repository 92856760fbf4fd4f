"""Clients that read the past, roll keys back and purge them over REST. The model checks each answer.

The methods raise ``RaftkvError`` if a member refuses or doesn't answer.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from math import inf
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from raftkv.base.cluster_id import FORWARDED_HEADER
from raftkv.base.timestamps import format_rfc3339
from raftkv.client.http.transport import build_request_target
from raftkv.client.requests import QueryParams, Request, parse_error
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import NotFound, RaftkvError
from raftkv.sim.history.groups import HistoryClusterRegistry
from raftkv.sim.history.model import (
    ModelVersion,
    ObservedVersion,
    ObservedWatchEvent,
    PendingRollback,
    QueriedPointInTime,
)
from raftkv.sim.node.rest import read_http_stream, send_http_request
from raftkv.sim.node.server import EPOCH_MS, SimServer

_TIMEOUT_S = 2.0
_WATCH_S = 0.2
_ROUNDING_MS = 2.0

# Nodes mistake a clock that is set back by less than this for a late batch.
_JUMP_ERROR_MS = 2_500.0
_INTERNAL_ERROR = 500

JsonObject = dict[str, Any]


class KeySelector(NamedTuple):
    """One key, or all keys with a prefix."""

    kind: str  # "key" or "prefix"
    name: bytes

    # If the keys' history gives way, an unknown key in a diff also stands for all later keys.
    is_evictable: bool = False

    def covers(self, key: bytes) -> bool:
        return key == self.name if self.kind == "key" else key.startswith(self.name)

    @property
    def query(self) -> dict[str, bytes]:
        return {self.kind: self.name}


class WallClockReading(NamedTuple):
    """What a clock has shown at the virtual time ``at_ms``. Its meaning may change until it is pinned."""

    wall_ms: int
    at_ms: float


class RelativeTime(NamedTuple):
    ms: int


class DiffPreview(NamedTuple):
    """The moments of a diff. ``unknown`` has the keys or prefixes about which the member knows nothing."""

    since: QueriedPointInTime
    until: QueriedPointInTime
    unknown: list[bytes]


class HistoryClients:
    def __init__(self, clusters: HistoryClusterRegistry) -> None:
        self._clusters = clusters
        self._world = clusters.world
        self._model = clusters.model
        self.outcomes = Counter[str]()

    async def send_request(
        self, server: SimServer, route: str, query: JsonObject, body: Any = None
    ) -> JsonObject:
        """Sends a request, and returns the JSON of the response. ``route`` is a method and a path."""
        method, path = route.split()
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        encoded = None if body is None else msgspec.json.encode(body)
        request = Request(method, path, _build_query(query), headers, encoded)
        target = build_request_target(request)
        try:
            reply = await send_http_request(server, request, _TIMEOUT_S)
            if reply.status == _INTERNAL_ERROR:
                raise InvariantViolation(f"{server.name} fails at {method} {target}: {reply.body!r}")
            if reply.status >= 400:
                raise parse_error(reply)
        except RaftkvError as error:
            self.outcomes[error.code] += 1
            self._world.trace(f"{server.name} {method} {target}: {error.code}: {error.detail}")
            raise
        self.outcomes["ok"] += 1
        self._world.trace(f"{server.name} {method} {target}: ok")
        return reply.json()

    async def _fetch_all_pages(self, server: SimServer, route: str, query: JsonObject) -> list[JsonObject]:
        query = {**query, "limit": self._world.random.choice((3, 1000, 1000))} if "GET" in route else query
        pages = [await self.send_request(server, route, query)]
        while cursor := pages[-1]["cursor"]:
            more = {"cursor": cursor} | ({"limit": 1000} if "GET" in route else {})
            pages.append(await self.send_request(server, route, query | more))
        return pages

    def _resolve_point_in_time(
        self,
        when: QueriedPointInTime | WallClockReading | RelativeTime,
        text: str,
        asked_ms: float,
        answered_ms: float,
    ) -> QueriedPointInTime:
        """Returns what ``when`` may mean in a request. ``text`` is how later requests name the moment."""
        if isinstance(when, QueriedPointInTime):
            return when
        earliest_ms, latest_ms = self._compute_time_bounds(when, asked_ms, answered_ms)
        error_ms = _JUMP_ERROR_MS if self._clusters.clock_jumps else _ROUNDING_MS
        return self._model.resolve_time_range(
            text, min(earliest_ms, asked_ms) - error_ms, latest_ms + error_ms, answered_ms
        )

    def _compute_time_bounds(
        self, when: WallClockReading | RelativeTime, asked_ms: float, answered_ms: float
    ) -> tuple[float, float]:
        """Returns the earliest and the latest true time that ``when`` may mean.

        Jumps of clocks widen this period.
        """
        jumps = self._clusters.clock_jumps
        meant = (
            (when.at_ms, when.at_ms)
            if isinstance(when, WallClockReading)
            else (asked_ms - when.ms, answered_ms - when.ms)
        )
        if not jumps:
            return meant
        # Groups go by their own clocks. And time without a leader hides that clocks were set back.
        is_plain = (
            len(self._clusters.all_groups) == 1
            and self._clusters.jumps_hidden_until_ms < meant[0] - _JUMP_ERROR_MS
        )
        agree = len({server.clock_skew_ms for server in self._clusters.member_servers()}) == 1
        if is_plain and agree and jumps[-1].at_ms < meant[0] - _JUMP_ERROR_MS:
            self._world.probes["moment after a jump of clocks"] += 1
            return meant
        if isinstance(when, RelativeTime):
            # An age that reaches across a jump ahead is too short.
            return meant[0] if is_plain else -inf, inf
        readings = [when.wall_ms - EPOCH_MS - each for each in (0.0, *(jump.error_ms for jump in jumps))]
        return min(readings), max(readings)

    def _list_known_keys(self, keys: KeySelector) -> list[bytes]:
        return [keys.name] if keys.kind == "key" else list(filter(keys.covers, self._model.keys))

    # -- reads -----------------------------------------------------------------------------------------------

    async def read_at(
        self, server: SimServer, keys: KeySelector, when: QueriedPointInTime | WallClockReading
    ) -> None:
        """Reads a key or a list as it was at ``when``, and checks the answer."""
        asked_ms = self._world.now_ms
        found = {}
        revision = 0
        if keys.kind == "key":
            with suppress(NotFound):
                route = f"GET /v1/kv/{quote(keys.name)}"
                found[keys.name] = _parse_observed_version(
                    await self.send_request(
                        server, route, {"at": _format_point_in_time(when), "format": "json"}
                    )
                )
        else:
            pages = await self._fetch_all_pages(
                server, "GET /v1/kv", {**keys.query, "at": _format_point_in_time(when)}
            )
            found = {
                item["key"].encode(): _parse_observed_version(item)
                for page in pages
                for item in page["items"]
            }
            revision = pages[0]["revision"] if len(self._clusters.all_groups) == 1 else 0
        moment = self._resolve_point_in_time(when, _format_point_in_time(when), asked_ms, self._world.now_ms)
        for key in (*self._list_known_keys(keys), *found):
            self._model.check_key(server.name, moment, key, found.get(key), asked_ms)
            then = [each.as_observed for each in self._model.get_versions(key) if each.revision <= revision][
                -1
            ]
            if revision and then != found.get(key):
                raise InvariantViolation(
                    f"history: a list of {server.name} isn't that of revision {revision}"
                )
        self._world.probes["past read by revision" if moment.text.isdigit() else "past read by moment"] += 1

    async def preview_diff(
        self, server: SimServer, keys: KeySelector, when: QueriedPointInTime | WallClockReading | RelativeTime
    ) -> DiffPreview:
        """Requests a diff from ``when`` to now, and checks it."""
        asked_ms = self._world.now_ms
        pages = await self._fetch_all_pages(
            server, "GET /v1/diff", {**keys.query, "from": _format_point_in_time(when)}
        )
        return self._check_diff(
            server, keys, pages, self._resolve_diff_start(when, pages[0], asked_ms), asked_ms
        )

    def _resolve_diff_start(
        self, when: QueriedPointInTime | WallClockReading | RelativeTime, page: JsonObject, asked_ms: float
    ) -> QueriedPointInTime:
        return self._resolve_point_in_time(when, page["from_moment"], asked_ms, self._world.now_ms)

    def _check_diff(
        self,
        server: SimServer,
        keys: KeySelector,
        pages: Sequence[JsonObject],
        since: QueriedPointInTime,
        asked_ms: float,
    ) -> DiffPreview:
        model = self._model
        name = server.name
        until = model.resolve_now(pages[0]["to_moment"], asked_ms, self._world.now_ms)
        changes = {each["key"].encode(): each for page in pages for each in page["changes"]}
        unknown = [key for key, each in changes.items() if each["change"] == "unknown"]
        for key in dict.fromkeys((*self._list_known_keys(keys), *changes)):
            if key in unknown or (keys.is_evictable and unknown and min(unknown) <= key):
                continue
            if key in changes:
                model.check_key(name, since, key, _parse_observed_version(changes[key]["before"]), asked_ms)
                model.check_key(name, until, key, _parse_observed_version(changes[key]["after"]), asked_ms)
            else:
                model.check_unchanged(name, (since, until), key)
        self._world.probes["diff with unknown keys" if unknown else "diff complete"] += 1
        return DiffPreview(since, until, unknown)

    async def compare_members(
        self, servers: Sequence[SimServer], keys: KeySelector, time: WallClockReading
    ) -> None:
        """Asks several members about a time. Unless the logs grow meanwhile, it must mean the same to all."""
        asked_ms = self._world.now_ms
        query = {**keys.query, "from": _format_point_in_time(time)}
        asked = (self._fetch_all_pages(server, "GET /v1/diff", query) for server in servers)
        answers = []
        for server, pages in zip(servers, await asyncio.gather(*asked, return_exceptions=True), strict=True):
            if not isinstance(pages, BaseException):
                answers.append((server, pages, self._resolve_diff_start(time, pages[0], asked_ms)))
            elif not isinstance(pages, RaftkvError):
                raise pages
        is_still = self._clusters.last_applied_ms < asked_ms
        self._world.probes["members compared"] += is_still and len(answers) > 1
        for server, pages, since in answers:
            self._check_diff(server, keys, pages, answers[0][2] if is_still else since, asked_ms)

    async def list_versions(self, server: SimServer, key: bytes) -> None:
        asked_ms = self._world.now_ms
        pages = await self._fetch_all_pages(server, "GET /v1/history", {"key": key})
        listed = [
            ModelVersion(
                each["revision"],
                each["item"] and each["item"]["value"].encode(),
                each["user"] or "",
                time=each["time"],
            )
            for page in pages
            for each in page["versions"]
        ]
        since, removed = (max(page[name] or "" for page in pages) for name in ("since", "removed"))
        since_ms = inf if removed or (since and self._clusters.clock_jumps) else -inf
        if since and since_ms < inf:
            since_ms = datetime.fromisoformat(since).timestamp() * 1000 - EPOCH_MS + _ROUNDING_MS
        self._model.check_versions(server.name, key, listed, asked_ms, since_ms=since_ms)
        self._world.probes[f"versions {removed or ('cut off' if since else 'whole')}"] += 1

    async def list_deleted(self, server: SimServer, keys: KeySelector) -> None:
        asked_ms = self._world.now_ms
        pages = await self._fetch_all_pages(server, "GET /v1/history/deleted", keys.query)
        listed = {each["key"].encode(): each["revision"] for page in pages for each in page["keys"]}
        is_whole = not any(page["since"] for page in pages)
        for key in (*listed, *self._list_known_keys(keys) * is_whole):
            self._model.check_deleted(server.name, key, listed.get(key), asked_ms)
        self._world.probes["deleted keys listed"] += bool(listed)

    async def watch(self, server: SimServer, key: bytes, first: ModelVersion) -> None:
        """Watches a key briefly, starting with its version ``first``, and checks the events."""
        asked_ms = self._world.now_ms
        query = _build_query({"key": key, "from": first.revision, "prev": "true"})
        request = Request("GET", "/v1/watch", query, {"Accept": "application/x-ndjson"})
        self._world.trace(f"{server.name} GET {build_request_target(request)}")
        if (reply := await read_http_stream(server, request, _WATCH_S)).status >= 400:
            raise parse_error(reply)
        events = [
            ObservedWatchEvent(
                each["revision"],
                _parse_observed_version(each["prev"]),
                _parse_observed_version(each if "value" in each else None),
            )
            for each in map(msgspec.json.decode, reply.body.splitlines())
            if each["event"] in ("put", "delete")
        ]
        self._model.check_watch_events(server.name, key, first, events, asked_ms)
        self._world.probes["past watched"] += bool(events)
        self._world.probes["watch forwarded"] += bool(events) and FORWARDED_HEADER.lower() in reply.headers

    # -- changes ---------------------------------------------------------------------------------------------

    async def roll_back(
        self, server: SimServer, keys: KeySelector, to: DiffPreview | QueriedPointInTime | WallClockReading
    ) -> list[bytes]:
        """Rolls keys back, checks the result, and returns the keys that were skipped."""
        asked_ms = self._world.now_ms
        model = self._model
        if isinstance(to, DiffPreview):
            target = to.since
            previewed = to.until
            query = {"unchanged_since": to.until.text}
        else:
            target = self._resolve_point_in_time(to, _format_point_in_time(to), asked_ms, inf)
            previewed = model.resolve_now("", asked_ms)
            query = {}
        model.rollbacks.append(rollback := PendingRollback(keys.covers, target, previewed, asked_ms))
        pages = await self._fetch_all_pages(
            server, "POST /v1/rollback", {**keys.query, "to": target.text, **query}
        )
        skipped = {each["key"].encode(): each["reason"] for page in pages for each in page["skipped"]}
        model.check_rolled_back(server.name, rollback, skipped)
        self._world.probes["rollback wrote keys"] += any(page["restored"] + page["deleted"] for page in pages)
        self._world.probes.update(f"rollback skipped a key: {reason}" for reason in skipped.values())
        return list(skipped)

    async def purge(self, server: SimServer, key: bytes) -> None:
        asked_ms = self._world.now_ms
        await self.send_request(server, "POST /v1/purge", {"key": key})
        self._model.record_purge(key, asked_ms)
        self._world.probes["key purged"] += 1


def _build_query(values: JsonObject) -> QueryParams:
    return tuple((name, value if isinstance(value, bytes) else str(value)) for name, value in values.items())


def _format_point_in_time(when: QueriedPointInTime | WallClockReading | RelativeTime) -> str:
    if isinstance(when, QueriedPointInTime):
        return when.text
    return format_rfc3339(when.wall_ms) if isinstance(when, WallClockReading) else f"{when.ms}ms"


def _parse_observed_version(item: JsonObject | None) -> ObservedVersion | None:
    return None if item is None else ObservedVersion(item["mod_revision"], item["value"].encode())
