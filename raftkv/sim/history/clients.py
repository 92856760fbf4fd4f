"""A simulated REST client that reads, rolls back and purges history, and checks each response.

``HistoryModel`` knows when each change really happened, in the simulation's virtual time. Requests use
timestamps and ages, which depend on wall clocks that may jump. The client therefore computes the range of
virtual times that a request may refer to, and the model checks the response against that range.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from math import inf
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from raftkv.base.timestamps import format_rfc3339
from raftkv.client.http.transport import build_request_target
from raftkv.client.requests import QueryParams, Request, parse_error_response
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import NotFound, RaftkvError
from raftkv.protocol.cluster_id import FORWARDED_HEADER
from raftkv.sim.history.groups import HistoryGroupRegistry
from raftkv.sim.history.model import (
    KeyVersionRecord,
    ObservedVersion,
    ObservedWatchEvent,
    PendingRollback,
    QueriedPointInTime,
)
from raftkv.sim.node.rest import read_http_stream, send_http_request
from raftkv.sim.node.server import EPOCH_MS, SimServer

_REQUEST_TIMEOUT_S = 2.0
_WATCH_DURATION_S = 0.2
_DIFF_VERSIONS = 3
# Tolerance for times in runs without clock jumps.
_ROUNDING_TOLERANCE_MS = 2.0

# Tolerance for times in runs with clock jumps. Nodes can't tell a small backward jump from a delayed write.
_JUMP_TOLERANCE_MS = 2_500.0
_HTTP_INTERNAL_ERROR = 500
_PAGE_SIZE = 1000
_TINY_PAGE_SIZE = 3

JsonObject = dict[str, Any]


class KeySelector(NamedTuple):
    """One key, or all keys with a prefix."""

    kind: str  # "key" or "prefix"
    key_or_prefix: bytes

    # Whether a node discards the history of these keys first when its history file is full.
    is_evictable: bool = False

    def covers(self, key: bytes) -> bool:
        return key == self.key_or_prefix if self.kind == "key" else key.startswith(self.key_or_prefix)

    @property
    def query_params(self) -> dict[str, bytes]:
        return {self.kind: self.key_or_prefix}


class WallClockReading(NamedTuple):
    """The value of a member's wall clock at the virtual time ``at_ms``.

    A correct clock shows ``EPOCH_MS + at_ms``. Members resolve the timestamp anew for each request, so two
    requests may see different states.
    """

    wall_ms: int
    at_ms: float


class RelativeTime(NamedTuple):
    """A point in time that lies ``age_ms`` before the request."""

    age_ms: int


_AnyPointInTime = QueriedPointInTime | WallClockReading | RelativeTime


class DiffSummary(NamedTuple):
    """The start and end of a diff, and the keys or prefixes whose history the member lacks."""

    since: QueriedPointInTime
    until: QueriedPointInTime
    keys_without_history: list[bytes]


class HistoryCheckingClient:
    """Sends history requests, checks the responses, and updates the coverage counters (``world.probes``).

    The methods raise ``RaftkvError`` if a member rejects a request or doesn't respond.
    """

    def __init__(self, clusters: HistoryGroupRegistry) -> None:
        self._clusters = clusters
        self._world = clusters.world
        self._model = clusters.model
        # The number of requests by error code, or "ok".
        self.outcomes = Counter[str]()

    async def send_request(
        self, server: SimServer, route: str, query: JsonObject, body: Any = None
    ) -> JsonObject:
        """Send a request, and return the decoded JSON response. ``route`` has the form ``"GET /path"``."""
        method, path = route.split()
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        encoded_body = None if body is None else msgspec.json.encode(body)
        request = Request(method, path, _build_query(query), headers, encoded_body)
        target = build_request_target(request)
        try:
            response = await send_http_request(server, request, _REQUEST_TIMEOUT_S)
            if response.status == _HTTP_INTERNAL_ERROR:
                raise InvariantViolation(f"{server.name} fails at {method} {target}: {response.body!r}")
            if response.status >= 400:
                raise parse_error_response(response)
        except RaftkvError as error:
            self.outcomes[error.code] += 1
            self._world.trace(f"{server.name} {method} {target}: {error.code}: {error.detail}")
            raise
        self.outcomes["ok"] += 1
        self._world.trace(f"{server.name} {method} {target}: ok")
        return response.json()

    async def _fetch_all_pages(self, server: SimServer, route: str, query: JsonObject) -> list[JsonObject]:
        """Follow the cursor to the last page. A GET sometimes requests a tiny first page, to test paging."""
        is_get = route.startswith("GET ")
        if is_get:
            first_page_size = self._world.random.choice((_TINY_PAGE_SIZE, _PAGE_SIZE, _PAGE_SIZE))
            query = {**query, "limit": first_page_size}
        pages = [await self.send_request(server, route, query)]
        while cursor := pages[-1]["cursor"]:
            page_query = {**query, "cursor": cursor}
            if is_get:
                page_query["limit"] = _PAGE_SIZE
            pages.append(await self.send_request(server, route, page_query))
        return pages

    def _resolve_point_in_time(
        self, when: _AnyPointInTime, query_value: str, requested_at_ms: float, responded_at_ms: float
    ) -> QueriedPointInTime:
        """Convert ``when`` to the model's point in time, which requests refer to as ``query_value``."""
        if isinstance(when, QueriedPointInTime):
            return when
        earliest_at_ms, latest_at_ms = self._compute_time_bounds(when, requested_at_ms, responded_at_ms)
        tolerance_ms = _JUMP_TOLERANCE_MS if self._clusters.clock_jumps else _ROUNDING_TOLERANCE_MS
        # A time that still lies in the future shows the current state, which may be as old as the request.
        earliest_at_ms = min(earliest_at_ms, requested_at_ms)
        return self._model.make_point_in_time_range(
            query_value, earliest_at_ms - tolerance_ms, latest_at_ms + tolerance_ms, responded_at_ms
        )

    def _compute_time_bounds(
        self, when: WallClockReading | RelativeTime, requested_at_ms: float, responded_at_ms: float
    ) -> tuple[float, float]:
        """Return the earliest and the latest virtual time that ``when`` may refer to.

        For example, the age "200ms" in a request that was sent at 1000 and completed at 1030 refers to a time
        between 800 and 830. Clock jumps widen the range. An infinite value means that there is no bound on
        that side.
        """
        if isinstance(when, WallClockReading):
            earliest_at_ms = latest_at_ms = when.at_ms
        else:
            earliest_at_ms = requested_at_ms - when.age_ms
            latest_at_ms = responded_at_ms - when.age_ms
        if not self._clusters.clock_jumps:
            return earliest_at_ms, latest_at_ms

        relevant_since_ms = earliest_at_ms - _JUMP_TOLERANCE_MS
        are_timestamps_reliable = self._are_timestamps_reliable_since(relevant_since_ms)
        if are_timestamps_reliable and self._have_clocks_agreed_since(relevant_since_ms):
            self._world.probes["moment after a jump of clocks"] += 1
            return earliest_at_ms, latest_at_ms
        if isinstance(when, WallClockReading):
            return self._compute_worst_case_time_bounds(when)
        if are_timestamps_reliable:
            # An age that spans a forward jump doesn't reach back far enough, so there is no upper bound.
            return earliest_at_ms, inf
        return -inf, inf

    def _are_timestamps_reliable_since(self, since_ms: float) -> bool:
        """Return whether the stored history's timestamps since ``since_ms`` are reliable despite clock jumps.

        That requires a single Raft group, because each has its own clocks. It also requires that no backward
        jump went undetected, which can happen while there is no leader.
        """
        is_single_group = len(self._clusters.all_groups) == 1
        return is_single_group and self._clusters.were_clock_jumps_detected_since(since_ms)

    def _have_clocks_agreed_since(self, since_ms: float) -> bool:
        """Return whether all members' clocks show the same time, and none has jumped since ``since_ms``."""
        distinct_skews_ms = {server.clock_skew_ms for server in self._clusters.list_member_servers()}
        last_jump = self._clusters.clock_jumps[-1]
        return len(distinct_skews_ms) == 1 and last_jump.at_ms < since_ms

    def _compute_worst_case_time_bounds(self, reading: WallClockReading) -> tuple[float, float]:
        """Return the earliest and latest virtual time of ``reading``, given every skew that a clock has had.

        For example, if a clock was ever 3000 ms ahead, ``EPOCH_MS + 5000`` lies between 2000 and 5000.
        """
        skews_ms = (0.0, *(jump.skew_ms for jump in self._clusters.clock_jumps))
        candidates_ms = [reading.wall_ms - EPOCH_MS - skew_ms for skew_ms in skews_ms]
        return min(candidates_ms), max(candidates_ms)

    def _list_keys_to_check(self, selector: KeySelector) -> list[bytes]:
        if selector.kind == "key":
            return [selector.key_or_prefix]
        return [key for key in self._model.versions_by_key if selector.covers(key)]

    def _expand_evicted_prefixes(self, keys: list[bytes]) -> list[bytes]:
        """Add the keys that an entry such as ``app/`` stands for, if that prefix's history was evicted."""
        prefixes = tuple(key for key in keys if key.endswith(b"/"))
        return keys + [key for key in self._model.versions_by_key if key.startswith(prefixes)]

    # -- reads -----------------------------------------------------------------------------------------------

    async def check_read_at(
        self, server: SimServer, selector: KeySelector, when: QueriedPointInTime | WallClockReading
    ) -> None:
        """Read a key or list a prefix as of ``when``, and check the response."""
        requested_at_ms = self._world.now_ms
        at_param = _format_point_in_time(when)
        observed: dict[bytes, ObservedVersion | None] = {}
        list_revision: int | None = None
        if selector.kind == "key":
            with suppress(NotFound):
                route = f"GET /v1/kv/{quote(selector.key_or_prefix)}"
                response = await self.send_request(server, route, {"at": at_param, "format": "json"})
                observed[selector.key_or_prefix] = _parse_observed_version(response)
        else:
            pages = await self._fetch_all_pages(
                server, "GET /v1/kv", {**selector.query_params, "at": at_param}
            )
            items = [item for page in pages for item in page["items"]]
            observed = {item["key"].encode(): _parse_observed_version(item) for item in items}
            # Each group has its own revisions, so one revision can't describe a list from several groups.
            if len(self._clusters.all_groups) == 1:
                list_revision = pages[0]["revision"]

        point = self._resolve_point_in_time(
            when, at_param, requested_at_ms, responded_at_ms=self._world.now_ms
        )
        for key in (*self._list_keys_to_check(selector), *observed):
            self._model.check_observed_version(server.name, point, key, observed.get(key), requested_at_ms)
            if list_revision and self._find_version_at_revision(key, list_revision) != observed.get(key):
                raise InvariantViolation(
                    f"history: a list from {server.name} doesn't match revision {list_revision}"
                )
        self._world.probes["past read by revision" if point.is_revision else "past read by moment"] += 1

    def _find_version_at_revision(self, key: bytes, revision: int) -> ObservedVersion | None:
        versions = [
            version for version in self._model.get_or_create_versions(key) if version.revision <= revision
        ]
        return versions[-1].revision_and_value

    async def fetch_and_check_diff(
        self, server: SimServer, selector: KeySelector, when: _AnyPointInTime
    ) -> DiffSummary:
        """Request a diff from ``when`` to now, and check it."""
        requested_at_ms = self._world.now_ms
        query = {**selector.query_params, "from": _format_point_in_time(when), "versions": _DIFF_VERSIONS}
        pages = await self._fetch_all_pages(server, "GET /v1/diff", query)
        since = self._resolve_diff_start(when, pages[0], requested_at_ms)
        return self._check_diff(server, selector, pages, since, requested_at_ms)

    def _resolve_diff_start(
        self, when: _AnyPointInTime, page: JsonObject, requested_at_ms: float
    ) -> QueriedPointInTime:
        return self._resolve_point_in_time(when, page["from_moment"], requested_at_ms, self._world.now_ms)

    def _check_diff(
        self,
        server: SimServer,
        selector: KeySelector,
        pages: Sequence[JsonObject],
        since: QueriedPointInTime,
        requested_at_ms: float,
    ) -> DiffSummary:
        """Check each key's reported change, or the absence of a change, against the model."""
        model = self._model
        member = server.name
        until = model.make_point_during_request(pages[0]["to_moment"], requested_at_ms, self._world.now_ms)
        changes = {change["key"].encode(): change for page in pages for change in page["changes"]}
        keys_without_history = self._expand_evicted_prefixes(
            [key for key, change in changes.items() if change["change"] == "unknown"]
        )
        first_key_without_history = min(keys_without_history, default=None)
        unique_keys = dict.fromkeys((*self._list_keys_to_check(selector), *changes))
        for key in unique_keys:
            if key in keys_without_history:
                continue
            # A member can't list the keys that it has evicted, so any later key may lack history too.
            if (
                selector.is_evictable
                and first_key_without_history is not None
                and key >= first_key_without_history
            ):
                continue
            if key in changes:
                before = _parse_observed_version(changes[key]["before"])
                model.check_observed_version(member, since, key, before, requested_at_ms)
                after = _parse_observed_version(changes[key]["after"])
                model.check_observed_version(member, until, key, after, requested_at_ms)
                if (versions := changes[key].get("versions")) is not None:
                    listed = list(map(_parse_listed_version, versions))
                    first = before if len(listed) < _DIFF_VERSIONS else None
                    model.check_diff_versions(member, key, listed, (first, after), requested_at_ms)
                    self._world.probes["diff with versions"] += len(listed) > 1
            else:
                model.check_key_omitted_from_diff(member, (since, until), key)
        self._world.probes["diff with unknown keys" if keys_without_history else "diff complete"] += 1
        return DiffSummary(since, until, keys_without_history)

    async def compare_member_diffs(
        self, servers: Sequence[SimServer], selector: KeySelector, reading: WallClockReading
    ) -> None:
        """Request a diff since ``reading`` from several members concurrently, and check the responses.

        Unless a write is applied in the meantime, all members must resolve ``reading`` to the same state.
        Members that reject the request or don't respond are skipped.
        """
        requested_at_ms = self._world.now_ms
        query = {**selector.query_params, "from": _format_point_in_time(reading)}
        requests = (self._fetch_all_pages(server, "GET /v1/diff", query) for server in servers)
        results = await asyncio.gather(*requests, return_exceptions=True)
        responses: list[tuple[SimServer, list[JsonObject]]] = []
        for server, result in zip(servers, results, strict=True):
            if isinstance(result, RaftkvError):
                continue
            if isinstance(result, BaseException):
                raise result
            responses.append((server, result))
        diff_starts = [self._resolve_diff_start(reading, pages[0], requested_at_ms) for _, pages in responses]
        was_idle = self._clusters.last_applied_at_ms < requested_at_ms
        if was_idle and len(responses) > 1:
            self._world.probes["members compared"] += 1
            # Share one point in time, because the model requires all responses about it to agree.
            diff_starts = [diff_starts[0]] * len(responses)
        for (server, pages), since in zip(responses, diff_starts, strict=True):
            self._check_diff(server, selector, pages, since, requested_at_ms)

    async def check_version_list(self, server: SimServer, key: bytes) -> None:
        """List the versions of ``key``, and check the response."""
        requested_at_ms = self._world.now_ms
        pages = await self._fetch_all_pages(server, "GET /v1/history", {"key": key})
        listed = [_parse_listed_version(version) for page in pages for version in page["versions"]]
        discarded_before = max((page["since"] for page in pages if page["since"]), default=None)
        # "purged" or "thinned" (evicted) if any page says that later versions were discarded too.
        removal_reason = max((page["removed"] for page in pages if page["removed"]), default=None)
        if removal_reason or (discarded_before and self._clusters.clock_jumps):
            complete_after_ms = inf  # any version may be missing
        elif discarded_before:
            start_wall_ms = datetime.fromisoformat(discarded_before).timestamp() * 1000
            complete_after_ms = start_wall_ms - EPOCH_MS + _ROUNDING_TOLERANCE_MS
        else:
            complete_after_ms = -inf  # no version may be missing
        self._model.check_listed_versions(
            server.name, key, listed, requested_at_ms, complete_after_ms=complete_after_ms
        )
        extent = "truncated" if discarded_before else "whole"
        self._world.probes[f"versions {removal_reason or extent}"] += 1

    async def check_deleted_keys(self, server: SimServer, selector: KeySelector) -> None:
        """List the deleted keys, and check the response. If it claims to be complete, check for omissions."""
        requested_at_ms = self._world.now_ms
        pages = await self._fetch_all_pages(server, "GET /v1/history/deleted", selector.query_params)
        listed = {
            deletion["key"].encode(): deletion["revision"] for page in pages for deletion in page["keys"]
        }
        # A page has a ``since`` time if older history was discarded.
        is_complete = not any(page["since"] for page in pages)
        known_keys = self._list_keys_to_check(selector) if is_complete else []
        for key in (*listed, *known_keys):
            self._model.check_listed_deletion(server.name, key, listed.get(key), requested_at_ms)
        if listed:
            self._world.probes["deleted keys listed"] += 1

    async def check_watch(self, server: SimServer, key: bytes, first_version: KeyVersionRecord) -> None:
        """Watch a key briefly, starting at ``first_version``, and check the events."""
        requested_at_ms = self._world.now_ms
        query = _build_query({"key": key, "from": first_version.revision, "prev": "true"})
        request = Request("GET", "/v1/watch", query, {"Accept": "application/x-ndjson"})
        self._world.trace(f"{server.name} GET {build_request_target(request)}")
        response = await read_http_stream(server, request, _WATCH_DURATION_S)
        if response.status >= 400:
            raise parse_error_response(response)
        events = [
            ObservedWatchEvent(
                event["revision"],
                _parse_observed_version(event["prev"]),
                _parse_observed_version(event if "value" in event else None),
            )
            for event in map(msgspec.json.decode, response.body.splitlines())
            if event["event"] in ("put", "delete")
        ]
        self._model.check_watch_events(server.name, key, first_version, events, requested_at_ms)
        if events:
            self._world.probes["past watched"] += 1
            if FORWARDED_HEADER.lower() in response.headers:
                self._world.probes["watch forwarded"] += 1

    # -- changes ---------------------------------------------------------------------------------------------

    async def roll_back(
        self,
        server: SimServer,
        selector: KeySelector,
        to: DiffSummary | QueriedPointInTime | WallClockReading,
    ) -> list[bytes]:
        """Roll keys back, check the result, and return the keys that were skipped.

        If ``to`` is a ``DiffSummary``, the diff serves as a preview: roll back to its start, and skip keys
        that changed after its end.
        """
        requested_at_ms = self._world.now_ms
        model = self._model
        if isinstance(to, DiffSummary):
            target = to.since
            preview_point = to.until
            preview_params = {"unchanged_since": to.until.text}
        else:
            target = self._resolve_point_in_time(
                to, _format_point_in_time(to), requested_at_ms, responded_at_ms=inf
            )
            # Without a preview, keys are skipped if they change after the request. That point in time isn't a
            # parameter of the request, so it needs no text.
            preview_point = model.make_point_during_request(text="", requested_at_ms=requested_at_ms)
            preview_params = {}
        rollback = PendingRollback(selector.covers, target, preview_point, requested_at_ms)
        model.pending_rollbacks.append(rollback)
        pages = await self._fetch_all_pages(
            server, "POST /v1/rollback", {**selector.query_params, "to": target.text, **preview_params}
        )
        skipped = {item["key"].encode(): item["reason"] for page in pages for item in page["skipped"]}
        model.finish_and_check_rollback(server.name, rollback, self._expand_evicted_prefixes(list(skipped)))
        if any(page["restored"] or page["deleted"] for page in pages):
            self._world.probes["rollback wrote keys"] += 1
        self._world.probes.update(f"rollback skipped a key: {reason}" for reason in skipped.values())
        return list(skipped)

    async def purge(self, server: SimServer, key: bytes) -> None:
        """Erase the history of ``key``, and record that in the model."""
        requested_at_ms = self._world.now_ms
        await self.send_request(server, "POST /v1/purge", {"key": key})
        self._model.record_purge(key, requested_at_ms)
        self._world.probes["key purged"] += 1


def _build_query(values: JsonObject) -> QueryParams:
    return tuple((name, value if isinstance(value, bytes) else str(value)) for name, value in values.items())


def _format_point_in_time(when: _AnyPointInTime) -> str:
    if isinstance(when, QueriedPointInTime):
        return when.text
    return format_rfc3339(when.wall_ms) if isinstance(when, WallClockReading) else f"{when.age_ms}ms"


def _parse_listed_version(version: JsonObject) -> KeyVersionRecord:
    value = version["item"]["value"].encode() if version["item"] else None
    return KeyVersionRecord(version["revision"], value, version["user"] or "", reported_time=version["time"])


def _parse_observed_version(item: JsonObject | None) -> ObservedVersion | None:
    return None if item is None else ObservedVersion(item["mod_revision"], item["value"].encode())
