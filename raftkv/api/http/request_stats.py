"""What a node remembers for ``raftkv top`` and ``raftkv slow_requests``: who makes the load, and which requests were
slow.

Rules:

- Most requests only pay for ``RequestStats.sample_request``. A quiet node counts each request, and a busy one a sample.
- The memory is bounded: names are cut short, and only the most frequent ones are kept.
- It holds users and keys, so only administrators may see it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address, ip_network
from itertools import accumulate, islice
from random import Random
from time import perf_counter, time
from typing import Literal

from raftkv.api.http.audit import AuditRecord
from raftkv.api.http.documents import ApiDocument
from raftkv.base.metrics import NodeMetrics
from raftkv.database.auth.permissions import Action, iter_required_permissions
from raftkv.state_machine.store.locks import effective_key_range
from raftkv.state_machine.store.row import to_client_key

SLOW_THRESHOLD_S = 0.1
MAX_SLOW_REQUESTS = 200

# A node keeps this many slow requests of each second, and further ones only if they are much slower.
_SLOW_REQUESTS_PER_S = 5

# The last minute consists of slots.
_BUCKET_S = 5
_BUCKET_COUNT = 12

# The mean gap between samples grows by one after so many requests of a slot, up to the limit.
_REQUESTS_PER_STEP = 50
_MAX_MEAN_GAP = 100
_MAX_GAP_S = 1.0

# A slot keeps up to twice this many names of each kind.
_TOP_NAMES = 100
_MAX_NAME_BYTES = 128

# Only the first keys of a transaction or batch are looked at, and only the first levels of a key.
_MAX_SAMPLED_KEYS = 16
_MAX_PREFIX_DEPTH = 3
_KEY_SEGMENT = re.compile(r"[/:]*+[^/:]++[/:]")

_MAX_PROXIES = 8
_NO_NAME = "(none)"
_NO_PREFIX = "(no prefix)"

Dimension = Literal["users", "clients", "prefixes"]
DIMENSIONS: tuple[Dimension, ...] = ("users", "clients", "prefixes")


class SlowRequest(ApiDocument, forbid_unknown_fields=False):
    """A request that took long. `phases_ms` says where the time went, as its node sees it.

    `time` is when it ended. `status` is `null` if the client didn't wait for the response.
    """

    time: str
    node: str
    user: str
    client: str
    request: str
    key: str | None
    status: int | None
    duration_ms: int
    phases_ms: dict[str, int]


class _TimeBucket:
    """The requests of a few seconds. ``seen_requests`` includes those that don't count, such as forwarded ones."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.seen_requests = 0
        self.requests = 0
        self.counts = {kind: Counter[str]() for kind in DIMENSIONS}

    def add(self, kind: Dimension, name: str, requests: int) -> None:
        """Count a name. If there are too many, all lose the same amount, and the rare ones are dropped.

        So a name is never short of more than a hundredth of all counts (Misra and Gries, 1982).
        """
        counts = self.counts[kind]
        counts[name] += requests
        if len(counts) > 2 * _TOP_NAMES:
            loss = sorted(counts.values())[-_TOP_NAMES]
            counts -= Counter(dict.fromkeys(counts, loss))


class RequestStats:
    """The recent requests that clients have sent to ``node``. ``slow_requests`` has the oldest request first."""

    def __init__(self, node: str, histograms: NodeMetrics, trusted_proxies: Sequence[str]) -> None:
        self.slow_requests = deque[SlowRequest](maxlen=MAX_SLOW_REQUESTS)
        self._node = node
        self._trusted_proxies = [ip_network(each) for each in trusted_proxies]
        self._loop_stalls = histograms.loop_stalls
        self._buckets = deque([_TimeBucket(0)], maxlen=_BUCKET_COUNT)

        # The gaps are random, so that a client with a regular pattern can't fall between the samples.
        self._random = Random(node)  # noqa: S311 - it keeps no secret
        self._sample_gap = self._requests_until_sample = 1
        self._sample_deadline_s = 0.0
        self._previous_bucket_requests = 0

        # These are the durations of the slow requests that were kept in the current second.
        self._current_second = 0
        self._slow_durations_s: list[float] = []

    def sample_request(self, began_s: float) -> int | None:
        """Return how many requests an ended request stands for, or None if it needs no ``record_request``.

        A slow request that isn't in the sample stands for 0. ``began_s`` is by ``perf_counter``.
        """
        now_s = perf_counter()
        self._requests_until_sample -= 1
        if self._requests_until_sample and now_s < self._sample_deadline_s:
            return None if now_s - began_s < SLOW_THRESHOLD_S else 0

        # If the gap isn't over in time, a flood has ended. This request must not stand for the flood's rest.
        weight = 1 if self._requests_until_sample else self._sample_gap
        self._sample_deadline_s = now_s + _MAX_GAP_S
        self._schedule_next_sample(weight)
        return weight

    def _schedule_next_sample(self, weight: int) -> None:
        """Choose the next sample, by the load of this slot or the one before it."""
        slot = self._buckets[-1]
        number = _current_bucket_number()
        if slot.number != number:
            self._previous_bucket_requests = slot.seen_requests if slot.number == number - 1 else 0
            self._buckets.append(slot := _TimeBucket(number))
        slot.seen_requests += weight
        mean_gap = min(
            1 + max(slot.seen_requests, self._previous_bucket_requests) // _REQUESTS_PER_STEP, _MAX_MEAN_GAP
        )
        self._sample_gap = self._requests_until_sample = self._random.randrange(1, 2 * mean_gap)

    def record_request(
        self,
        record: AuditRecord,
        weight: int,
        *,
        address: str,
        forwarded_for: str,
        request: str,
        key: bytes | None,
        status: int | None,
        is_read: bool,
        is_long_running: bool,
    ) -> None:
        """Count a request with the ``weight`` that ``sample_request`` has just returned, and keep it if it was slow.

        ``address`` is that of its connection, and ``forwarded_for`` its header ``X-Forwarded-For``.
        ``request`` names its route. ``key`` is the key or prefix that it names outside of its commands. A
        request that ``is_long_running`` by design is never slow.
        """
        ended_s = perf_counter()
        duration_s = ended_s - record.started_s
        is_kept = (
            not is_long_running and duration_s >= SLOW_THRESHOLD_S and self._admit_slow_request(duration_s)
        )
        if not (weight or is_kept):
            return
        session = None if record.database is None else record.database.session
        user = _NO_NAME if session is None else session.user
        client = self._resolve_client_address(address, forwarded_for) or _NO_NAME
        keys = [_format_key(each) for each in _iter_request_keys(record, key)]
        if weight:
            self._count_request(user, client, keys, weight)
        if is_kept:
            ended = datetime.fromtimestamp(time(), UTC).isoformat(timespec="milliseconds")
            phases_ms = self._compute_phases_ms(record, ended_s, "read" if is_read else "commit")
            first = next(iter(keys), None)
            duration_ms = round(duration_s * 1000)
            self.slow_requests.append(
                SlowRequest(ended, self._node, user, client, request, first, status, duration_ms, phases_ms)
            )

    def count_recent_requests(self) -> int:
        """The number of requests in the last minute."""
        return sum(slot.requests for slot in self._get_recent_buckets())

    def most_common(self, kind: Dimension) -> dict[str, int]:
        """Return the most frequent names of the last minute, with their requests."""
        counts = Counter[str]()
        for slot in self._get_recent_buckets():
            counts.update(slot.counts[kind])
        return dict(counts.most_common(_TOP_NAMES))

    def _get_recent_buckets(self) -> list[_TimeBucket]:
        return [slot for slot in self._buckets if slot.number > _current_bucket_number() - _BUCKET_COUNT]

    def _resolve_client_address(self, address: str, forwarded_for: str) -> str:
        """Return the nearest address that isn't a trusted proxy. A client can make up those before it."""
        hops = forwarded_for.rsplit(",", _MAX_PROXIES) if self._trusted_proxies else []
        with suppress(ValueError):
            while hops and any(ip_address(address) in each for each in self._trusted_proxies):
                # The zone of an IPv6 address can be any text, even one that JSON can't hold.
                address = str(ip_address(hops.pop().partition("%")[0].strip()))
        return address[:_MAX_NAME_BYTES]

    def _count_request(self, user: str, client: str, keys: Sequence[str], weight: int) -> None:
        slot = self._buckets[-1]
        slot.requests += weight
        slot.add("users", user, weight)
        slot.add("clients", client, weight)
        for prefix in dict.fromkeys(prefix for key in keys for prefix in _extract_prefixes(key)):
            slot.add("prefixes", prefix, weight)

    def _admit_slow_request(self, duration_s: float) -> bool:
        """Whether to keep a slow request. On an overloaded node all are slow, and must not cost more."""
        second = int(asyncio.get_running_loop().time())
        if second != self._current_second:
            self._current_second = second
            self._slow_durations_s = []
        if len(self._slow_durations_s) >= _SLOW_REQUESTS_PER_S and duration_s < 2 * max(
            self._slow_durations_s
        ):
            return False
        self._slow_durations_s.append(duration_s)
        return True

    def _compute_phases_ms(self, record: AuditRecord, ended_s: float, last: str) -> dict[str, int]:
        """Return the time of each phase, the longest first. Stalls of the event loop count as ``busy``."""
        spent_s = defaultdict[str, float](float)
        since_s = record.started_s
        for phase, until_s in (*record.phases, (last, ended_s)):
            overlaps_s = (min(end_s, until_s) - max(start_s, since_s) for start_s, end_s in self._loop_stalls)
            busy_s = min(sum(each for each in overlaps_s if each > 0), until_s - since_s)
            spent_s["busy"] += busy_s
            spent_s[phase] += until_s - since_s - busy_s
            since_s = until_s
        longest = sorted(spent_s.items(), key=lambda each: -each[1])
        return {phase: round(each_s * 1000) for phase, each_s in longest if each_s >= 0.001}


def _current_bucket_number() -> int:
    return int(asyncio.get_running_loop().time() // _BUCKET_S)


def _iter_request_keys(record: AuditRecord, named: bytes | None) -> Iterator[bytes]:
    """Yield the first keys of a request. A range stands for its start, and a lock for its name."""
    if named is not None:
        yield named
    needs = (need for command in record.commands for need in iter_required_permissions(command))
    for action, start, end, lease in islice(needs, _MAX_SAMPLED_KEYS):
        if action is not Action.ADMIN and not lease and (keys := effective_key_range(start, end)) is not None:
            yield to_client_key(keys[0])


def _format_key(key: bytes) -> str:
    """Return the start of a key. A byte that isn't UTF-8 becomes an escape, and a backslash is doubled."""
    start = key[:_MAX_NAME_BYTES].replace(b"\\", b"\\\\")
    return start.decode("utf-8", "backslashreplace")[:_MAX_NAME_BYTES]


def _extract_prefixes(key: str) -> Iterable[str]:
    """Return ``a/`` and ``a/b/`` for ``a/b/c``. A key without levels stands for itself."""
    levels = _KEY_SEGMENT.findall(key)[:_MAX_PREFIX_DEPTH]
    return accumulate(levels) if levels else (_NO_PREFIX, key.strip("\0") or _NO_PREFIX)
