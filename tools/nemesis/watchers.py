"""The watch workload: each watcher follows a key range from the first revision to the last, across nodes.

A watcher reconnects to another node when its node stops, when it receives nothing for a while, and at random
intervals. It resumes after the last complete event. Across all its streams, it must receive exactly the
change log's changes in its range, with the correct ids. A progress event must not run ahead of the changes
sent.
"""

import asyncio
import json
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp

from raftkv.verify.history import RecordedOutcome
from tools.harness.access import build_node_url, get_auth_headers, get_tls_context
from tools.nemesis.change_log import Change, ChangeLog
from tools.nemesis.client import FAILURE_PAUSE_S, NodeSwitchingClient
from tools.nemesis.http_client import UNAVAILABLE, UnexpectedResponse
from tools.nemesis.pause import pause
from tools.nemesis.request_log import PREFIX, LoggedRequest, RequestRecorder, RevisionTimes, select_requests

READ_TIMEOUT_S = 2.5
WATCH_S = (0.5, 12.0)  # range of a stream's duration before the watcher reconnects
CONNECT_TIMEOUT_S = 1.0

Event = tuple[str, str, dict[str, Any]]
"""(kind, id, data)"""


@dataclass(frozen=True, slots=True)
class WatchedRange:
    """Keys with ``start`` <= key < ``end`` (None for no limit). Every range must contain ``SENTINEL_KEY``."""

    query: Mapping[str, str]
    start: str
    end: str | None

    def __contains__(self, key: str) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


SENTINEL_KEY = (
    f"{PREFIX}last"  # written after all other keys: a watcher that receives it has received everything
)
RANGES = {
    "all": WatchedRange({"prefix": ""}, "", None),
    "workloads": WatchedRange({"prefix": PREFIX, "prev": "true"}, PREFIX, "w0"),
    "lasting": WatchedRange({"start": "lasting/"}, "lasting/", None),
    "locks": WatchedRange(
        {"start": f"{PREFIX}fence/", "end": f"{SENTINEL_KEY}\x01", "prev": "true"},
        f"{PREFIX}fence/",
        f"{SENTINEL_KEY}\x01",
    ),
}


class Watcher(NodeSwitchingClient):
    def __init__(self, name: str, nodes: list[str], rng: random.Random, record: RequestRecorder) -> None:
        """Create a watcher. ``name`` must end with a dot and a key of ``RANGES``."""
        super().__init__(name, nodes, rng)
        self._range = RANGES[name.rpartition(".")[2]]
        self._record_request = record
        self._last_event_id: str | None = None
        self._streams = 0
        self._complete = False

    async def run(self) -> None:
        """Watch until ``SENTINEL_KEY`` is written."""
        async with aiohttp.ClientSession() as session:
            while not self._complete:
                self._streams += 1
                try:
                    async with asyncio.timeout(self.rng.uniform(*WATCH_S)):
                        await self._watch(session)
                except aiohttp.ClientError, TimeoutError:
                    await pause(FAILURE_PAUSE_S)
                self.switch_node()

    async def _watch(self, session: aiohttp.ClientSession) -> None:
        """Read one stream to its end."""
        query = {**self._range.query}
        headers = get_auth_headers()
        if self._last_event_id is None:
            query["from"] = "1"
        else:
            headers["Last-Event-ID"] = self._last_event_id
        if self.rng.random() < 0.3:
            query["consistency"] = "stale"
        ndjson = self.rng.random() < 0.5
        if ndjson:
            headers["Accept"] = "application/x-ndjson"
        timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S, sock_read=READ_TIMEOUT_S)
        url = f"{build_node_url(self.node)}/v1/watch"
        async with session.get(
            url, params=query, headers=headers, timeout=timeout, ssl=get_tls_context() or True
        ) as response:
            params = {"after": self._last_event_id, "node": self.node}
            self._record("open", status=response.status, params=params)
            if response.status != 200:
                if response.status not in UNAVAILABLE:
                    text = await response.text()
                    raise UnexpectedResponse(f"{url} {query} {headers}: {response.status} {text}")
                await pause(FAILURE_PAUSE_S)
                return
            events = read_ndjson(response.content) if ndjson else read_sse(response.content)
            async for kind, event_id, data in events:
                self._record("event", response={**data, "event": kind, "id": event_id})
                self._last_event_id = event_id
                self._complete = self._complete or data.get("key") == SENTINEL_KEY
                if self._complete or "end" in data:
                    return

    def _record(self, kind: str, *, status: int = 200, params: Any = None, response: Any = None) -> None:
        now = time.monotonic()
        params = {"stream": self._streams, **(params or {})}
        self._record_request(
            LoggedRequest(self.name, kind, now, now, RecordedOutcome.OK, status, params, response or {})
        )


async def read_ndjson(content: aiohttp.StreamReader) -> AsyncIterator[Event]:
    async for line in content:
        if line.endswith(b"\n"):
            data = json.loads(line)
            yield data.pop("event"), data.pop("id"), data


async def read_sse(content: aiohttp.StreamReader) -> AsyncIterator[Event]:
    """Parse server-sent events. An event is complete only once an empty line follows it."""
    fields: dict[str, str] = {}
    async for line in content:
        text = line.decode()
        if text == "\n":
            if fields:
                yield fields["event"], fields["id"], json.loads(fields["data"])
            fields = {}
        elif text.endswith("\n"):
            name, _, value = text.rstrip("\n").partition(":")
            fields[name] = value.removeprefix(" ")


# -- checker -----------------------------------------------------------------------------------------------


def check(requests: Sequence[LoggedRequest], log: ChangeLog, times: RevisionTimes) -> list[str]:
    """Return the first violation of each watcher."""
    events: defaultdict[str, list[LoggedRequest]] = defaultdict(list)
    for request in select_requests(requests, "event"):
        events[request.client].append(request)
    violations = []
    for name in sorted({request.client for request in select_requests(requests, "open")}):
        violation = _check_events(events[name], RANGES[name.rpartition(".")[2]], log)
        violations += [f"{name}: {violation}"] if violation else []
    return violations


def _check_events(events: Sequence[LoggedRequest], watched: WatchedRange, log: ChangeLog) -> str | None:
    """Compare a watcher's events, in order, with the changes of its range."""
    changes = [change for change in log.changes if change.key in watched]
    ids = _event_ids(changes)
    received = 0  # number of changes received
    stream = 0
    last_id = "0"
    for event in events:
        kind = event.response["event"]
        event_id = event.response["id"]
        data = event.response
        if event.params["stream"] != stream:
            stream = event.params["stream"]
            if kind != "progress" or event_id != last_id:
                return f"resumed after {last_id}, but the stream begins with {kind} {event_id}"
            continue
        if kind == "progress":
            if received < len(changes) and changes[received].revision <= data["revision"]:
                return f"progress event for {data['revision']}, but {changes[received]} wasn't sent"
            if _event_id_sort_key(event_id) < _event_id_sort_key(last_id):
                return f"progress {event_id} follows {last_id}"
        elif kind not in ("put", "delete"):
            return f"unexpected event {data}"
        else:
            expected = changes[received] if received < len(changes) else None
            change = Change.from_event(kind, data)
            if change != expected:
                return f"received {change} after {last_id}, expected {expected}"
            if event_id != ids[received]:
                return f"{change} has the id {event_id}, not {ids[received]}"
            previous = log.get_at_revision(change.key, change.revision - 1)
            if "prev" in watched.query and not _matches_previous(data["prev"], previous):
                return f"{change} has the previous value {data['prev']}, expected {previous}"
            received += 1
        last_id = event_id
    # ``SENTINEL_KEY`` is written again if there was no response. A watcher stops at the first write.
    last = min((change.revision for change in log.by_key.get(SENTINEL_KEY, [])), default=log.last_revision)
    if received < len(changes) and changes[received].revision <= last:
        return f"the last event was {last_id}, but {changes[received]} follows"
    return None


def _event_ids(changes: Sequence[Change]) -> list[str]:
    """Return the expected ids: REVISION for a revision's last change, otherwise REVISION.k for the k-th."""
    ids = []
    k = 0
    for change, following in zip(changes, [*changes[1:], None], strict=True):
        k += 1
        if following is not None and following.revision == change.revision:
            ids.append(f"{change.revision}.{k}")
        else:
            ids.append(str(change.revision))
            k = 0
    return ids


def _event_id_sort_key(event_id: str) -> tuple[int, int]:
    """Return the sort key for an event id."""
    revision, point, k = event_id.partition(".")
    return int(revision), int(k) if point else 1 << 62


def _matches_previous(returned: dict[str, Any] | None, change: Change | None) -> bool:
    if returned is None or change is None:
        return returned is None and change is None
    return (returned["value"], returned["mod_revision"]) == (change.value, change.revision)


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    last_node: dict[str, str] = {}
    resumed = 0
    for request in select_requests(requests, "open"):
        if request.status != 200:
            continue
        node = request.params["node"]
        resumed += last_node.get(request.client, node) != node and request.params["after"] is not None
        last_node[request.client] = node
    events = sum(
        request.response["event"] in ("put", "delete") for request in select_requests(requests, "event")
    )
    return Counter({"watches resumed on another node": resumed, "events received": events})
