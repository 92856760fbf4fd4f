"""Request statistics for ``raftkv top`` (the sources of load) and ``raftkv slow`` (recent slow requests).

A lightly loaded node counts every request. A busy node counts a sample, so for most requests, the only
overhead is ``RequestStats.sample_request``. The *gap* is the number of requests from one sample to the next,
and a sample's *weight* is the number of requests that it represents.

For example, after 450 requests in a 5-second bucket, the mean gap is 1 + 450 // 50 = 10, so the next gap is
drawn from 1 to 19. If it is 7, six requests are skipped, and the seventh is counted with weight 7.

Requests are counted by user, client address and key prefix. To bound memory, only the most frequent of these
*names* are retained, and keys and addresses are truncated. The names are sensitive, so only
administrators may see the statistics.
"""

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

from msgspec import Struct

from raftkv.api.audit import AuditRecord
from raftkv.base.metrics import NodeMetrics
from raftkv.database.auth.permissions import Action, iter_required_permissions
from raftkv.state_machine.store.locks import to_ordinary_key_range
from raftkv.state_machine.store.row import to_client_key

SLOW_THRESHOLD_S = 0.1
MAX_SLOW_REQUESTS = 200

# Slow requests recorded per second. Beyond this limit, a request is recorded only if it took at least twice
# as long as the slowest one recorded in that second.
_SLOW_REQUESTS_PER_S = 5

# Counts cover a sliding window of one minute, divided into buckets.
_BUCKET_S = 5
_BUCKET_COUNT = 12

# Each time that a bucket has seen this many more requests, the mean gap grows by one.
_REQUESTS_PER_GAP_INCREMENT = 50
_MAX_MEAN_GAP = 100
# After this long without a sample, the next request is sampled regardless of the gap.
_MAX_GAP_S = 1.0
# The weight of a request that isn't sampled, and is recorded only because it is slow.
_UNSAMPLED_WEIGHT = 0

# The number of names reported per ``Dimension``. A bucket holds up to twice as many.
_TOP_NAME_COUNT = 100
_MAX_NAME_BYTES = 128

# Only the first keys of a transaction or batch are counted, and only the first segments of each key.
_MAX_SAMPLED_KEYS = 16
_MAX_PREFIX_DEPTH = 3
# A segment of a key, up to and including the next "/" or ":".
_KEY_SEGMENT = re.compile(r"[/:]*+[^/:]++[/:]")

# Limits how many hops of ``X-Forwarded-For`` are parsed.
_MAX_PROXIES = 8
_NO_NAME = "(none)"
_NO_PREFIX = "(no prefix)"

Dimension = Literal["users", "clients", "prefixes"]
DIMENSIONS: tuple[Dimension, ...] = ("users", "clients", "prefixes")


class SlowRequest(Struct, gc=False):
    """A slow request. `phases_ms` breaks down its duration, as measured by its node.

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
    """Request counts for one interval of ``_BUCKET_S`` seconds.

    Attributes:
        number: The interval's start on the event loop's clock, divided by ``_BUCKET_S``.
        total_requests: The estimated number of all requests, which sets the sampling rate.
        reported_requests: The part of the total that ``raftkv top`` shows. It excludes forwarded requests,
            for example.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.total_requests = 0
        self.reported_requests = 0
        self.counts_by_dimension = {dimension: Counter[str]() for dimension in DIMENSIONS}

    def add(self, dimension: Dimension, name: str, weight: int) -> None:
        """Add ``weight`` to the count of ``name``.

        When there are too many names, all counts are reduced by the same amount, which evicts the rare names.
        A name is undercounted by at most 1% of the total (the heavy hitters algorithm of Misra and Gries,
        1982).
        """
        counts = self.counts_by_dimension[dimension]
        counts[name] += weight
        if len(counts) > 2 * _TOP_NAME_COUNT:
            decrement = sorted(counts.values())[-_TOP_NAME_COUNT]
            # This updates the counter in place, and removes the names whose count is no longer positive.
            counts -= Counter(dict.fromkeys(counts, decrement))


class RequestStats:
    """Statistics on one node's recent client requests.

    ``slow_requests`` is the *slow log*: the latest slow requests, oldest first.
    """

    def __init__(self, node_id: str, node_metrics: NodeMetrics, trusted_proxies: Sequence[str]) -> None:
        self.slow_requests = deque[SlowRequest](maxlen=MAX_SLOW_REQUESTS)
        self._node_id = node_id
        self._trusted_proxies = [ip_network(proxy) for proxy in trusted_proxies]
        # The (start, end) times of recent periods in which the event loop was blocked.
        self._loop_stalls = node_metrics.loop_stalls
        self._buckets = deque([_TimeBucket(0)], maxlen=_BUCKET_COUNT)

        # Sample gaps are random, so that a client with a periodic pattern can't always fall between samples.
        self._random = Random(node_id)  # noqa: S311 - not used for security
        self._sample_gap = self._requests_until_sample = 1
        # The ``perf_counter`` time at which the current gap ends early.
        self._sample_deadline_s = 0.0
        self._previous_bucket_requests = 0

        # The state of the slow log's rate limit.
        self._rate_limit_second = 0
        self._durations_logged_this_second_s: list[float] = []

    def sample_request(self, started_at_s: float) -> int | None:
        """Decide whether to sample a finished request. ``started_at_s`` is a ``perf_counter`` time.

        Returns the weight to pass to ``record_request``, or None if the request is neither sampled nor slow.
        """
        now_s = perf_counter()
        self._requests_until_sample -= 1
        is_within_gap = self._requests_until_sample != 0
        if is_within_gap and now_s < self._sample_deadline_s:
            is_slow = now_s - started_at_s >= SLOW_THRESHOLD_S
            return _UNSAMPLED_WEIGHT if is_slow else None

        # If the deadline passed within the gap, a burst has ended. The skipped requests belong to that burst,
        # so this request represents only itself.
        weight = 1 if is_within_gap else self._sample_gap
        self._sample_deadline_s = now_s + _MAX_GAP_S
        self._record_load_and_schedule_next_sample(weight)
        return weight

    def _record_load_and_schedule_next_sample(self, weight: int) -> None:
        """Add ``weight`` to the current bucket, and draw the next sample gap.

        The gap depends on the load in the current or the previous bucket, whichever is higher.
        """
        bucket = self._buckets[-1]
        bucket_number = _current_bucket_number()
        if bucket.number != bucket_number:
            is_adjacent = bucket.number == bucket_number - 1
            self._previous_bucket_requests = bucket.total_requests if is_adjacent else 0
            bucket = _TimeBucket(bucket_number)
            self._buckets.append(bucket)
        bucket.total_requests += weight
        load = max(bucket.total_requests, self._previous_bucket_requests)
        mean_gap = min(1 + load // _REQUESTS_PER_GAP_INCREMENT, _MAX_MEAN_GAP)
        # Uniformly distributed around ``mean_gap``.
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
        """Count a finished request, and add it to ``slow_requests`` if it was slow.

        Args:
            record: The request's user, commands and timing.
            weight: The value that ``sample_request`` has just returned.
            address: The connection's remote address.
            forwarded_for: The ``X-Forwarded-For`` header.
            request: The route's name.
            key: A key or prefix that the request specifies outside of ``record.commands``.
            status: The response's status, or None if the client didn't wait for it.
            is_read: Whether the request's last phase is labeled ``read`` rather than ``commit``.
            is_long_running: Whether the request is meant to wait, like a watch. If so, it never counts as
                slow.
        """
        ended_at_s = perf_counter()
        duration_s = ended_at_s - record.started_at_s
        should_log_as_slow = (
            not is_long_running
            and duration_s >= SLOW_THRESHOLD_S
            and self._try_acquire_slow_log_slot(duration_s)
        )
        is_sampled = weight != _UNSAMPLED_WEIGHT
        if not (is_sampled or should_log_as_slow):
            return
        session = None if record.database is None else record.database.session
        user = _NO_NAME if session is None else session.user
        client = self._resolve_client_address(address, forwarded_for) or _NO_NAME
        keys = [_format_key(raw_key) for raw_key in _iter_request_keys(record, key)]
        if is_sampled:
            self._count_request(user, client, keys, weight)
        if should_log_as_slow:
            slow_request = SlowRequest(
                time=datetime.fromtimestamp(time(), UTC).isoformat(timespec="milliseconds"),
                node=self._node_id,
                user=user,
                client=client,
                request=request,
                key=keys[0] if keys else None,
                status=status,
                duration_ms=round(duration_s * 1000),
                phases_ms=self._compute_phases_ms(record, ended_at_s, "read" if is_read else "commit"),
            )
            self.slow_requests.append(slow_request)

    def forget(self, prefix: str) -> None:
        """Drop the keys' names that contain an erased prefix, which in a recipe's keys isn't at the start."""
        erased = _format_key(prefix.encode())
        kept = [each for each in self.slow_requests if each.key is None or erased not in each.key]
        self.slow_requests = deque(kept, maxlen=MAX_SLOW_REQUESTS)
        for bucket in self._buckets:
            counts = bucket.counts_by_dimension["prefixes"]
            for name in [name for name in counts if erased in name]:
                del counts[name]

    def count_recent_requests(self) -> int:
        """Return the estimated number of requests in the last minute."""
        return sum(bucket.reported_requests for bucket in self._get_recent_buckets())

    def get_top_counts(self, dimension: Dimension) -> dict[str, int]:
        """Return the most frequent names of the last minute, with their request counts."""
        counts = Counter[str]()
        for bucket in self._get_recent_buckets():
            counts.update(bucket.counts_by_dimension[dimension])
        return dict(counts.most_common(_TOP_NAME_COUNT))

    def _get_recent_buckets(self) -> list[_TimeBucket]:
        return [
            bucket for bucket in self._buckets if bucket.number > _current_bucket_number() - _BUCKET_COUNT
        ]

    def _resolve_client_address(self, address: str, forwarded_for: str) -> str:
        """Return the nearest hop that isn't a trusted proxy. Earlier hops could be forged by the client."""
        hops = forwarded_for.rsplit(",", _MAX_PROXIES) if self._trusted_proxies else []
        with suppress(ValueError):
            while hops and any(ip_address(address) in network for network in self._trusted_proxies):
                # Strip the IPv6 zone id, which can be arbitrary text that JSON can't encode.
                address = str(ip_address(hops.pop().partition("%")[0].strip()))
        return address[:_MAX_NAME_BYTES]

    def _count_request(self, user: str, client: str, keys: Sequence[str], weight: int) -> None:
        bucket = self._buckets[-1]
        bucket.reported_requests += weight
        bucket.add("users", user, weight)
        bucket.add("clients", client, weight)
        unique_prefixes = dict.fromkeys(prefix for key in keys for prefix in _extract_prefixes(key))
        for prefix in unique_prefixes:
            bucket.add("prefixes", prefix, weight)

    def _try_acquire_slow_log_slot(self, duration_s: float) -> bool:
        """Return whether the rate limit allows recording a slow request, and if so, count it.

        On an overloaded node every request is slow, and recording them all would add to the load.
        """
        second = int(asyncio.get_running_loop().time())
        if second != self._rate_limit_second:
            self._rate_limit_second = second
            self._durations_logged_this_second_s = []
        is_at_limit = len(self._durations_logged_this_second_s) >= _SLOW_REQUESTS_PER_S
        if is_at_limit and duration_s < 2 * max(self._durations_logged_this_second_s):
            return False
        self._durations_logged_this_second_s.append(duration_s)
        return True

    def _compute_phases_ms(self, record: AuditRecord, ended_at_s: float, last_phase: str) -> dict[str, int]:
        """Return the duration of each phase that took at least 1 ms, longest first.

        ``last_phase`` names the time after the phases in ``record``. Event loop stalls are reported
        separately: a commit of 300 ms that includes a stall of 200 ms gives ``{"busy": 200, "commit": 100}``.
        """
        spent_s_by_phase = defaultdict[str, float](float)
        phase_started_at_s = record.started_at_s
        for phase, phase_ended_at_s in (*record.phase_end_times, (last_phase, ended_at_s)):
            stalled_s = self._measure_loop_stall_s(phase_started_at_s, phase_ended_at_s)
            spent_s_by_phase["busy"] += stalled_s
            spent_s_by_phase[phase] += phase_ended_at_s - phase_started_at_s - stalled_s
            phase_started_at_s = phase_ended_at_s
        longest_first = sorted(spent_s_by_phase.items(), key=lambda pair: -pair[1])
        return {phase: round(duration_s * 1000) for phase, duration_s in longest_first if duration_s >= 0.001}

    def _measure_loop_stall_s(self, since_s: float, until_s: float) -> float:
        """Return how long the event loop was blocked between two ``perf_counter`` times."""
        overlaps_s = (
            min(stalled_until_s, until_s) - max(stalled_since_s, since_s)
            for stalled_since_s, stalled_until_s in self._loop_stalls
        )
        stalled_s = sum(overlap_s for overlap_s in overlaps_s if overlap_s > 0)
        return min(stalled_s, until_s - since_s)


def _current_bucket_number() -> int:
    return int(asyncio.get_running_loop().time() // _BUCKET_S)


def _iter_request_keys(record: AuditRecord, explicit_key: bytes | None) -> Iterator[bytes]:
    """Yield the first few keys of a request, using the start key for a range and the name for a lock."""
    if explicit_key is not None:
        yield explicit_key
    # The permissions that a command requires list the key ranges that it accesses. Admin and lease
    # permissions are skipped.
    permissions = (
        permission for command in record.commands for permission in iter_required_permissions(command)
    )
    for action, start, end, lease in islice(permissions, _MAX_SAMPLED_KEYS):
        if action is Action.ADMIN or lease:
            continue
        # The internal keys of a lock, election or service map to its name. Other internal keys give None.
        key_range = to_ordinary_key_range(start, end)
        if key_range is not None:
            first_key, _ = key_range
            yield to_client_key(first_key)


def _format_key(key: bytes) -> str:
    """Truncate and decode a key for display, escaping backslashes and bytes that aren't UTF-8."""
    truncated = key[:_MAX_NAME_BYTES].replace(b"\\", b"\\\\")
    return truncated.decode("utf-8", "backslashreplace")[:_MAX_NAME_BYTES]


def _extract_prefixes(key: str) -> Iterable[str]:
    """Return the prefixes under which ``key`` is counted: ``a/`` and ``a/b/`` for ``a/b/c``.

    A key without a prefix is counted under ``_NO_PREFIX`` and under its own name.
    """
    segments = _KEY_SEGMENT.findall(key)[:_MAX_PREFIX_DEPTH]
    if segments:
        return accumulate(segments)
    # The start key of a range may be empty, or consist only of NUL bytes.
    own_name = key.strip("\0") or _NO_PREFIX
    return _NO_PREFIX, own_name
