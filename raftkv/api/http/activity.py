"""What a node remembers for ``raftkv top`` and ``raftkv slow``: who makes the load, and which requests were
slow.

Rules:

- Most requests only pay for ``Activity.weigh``. A quiet node counts each request, and a busy one a sample.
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
from raftkv.api.http.documents import Document
from raftkv.base.metrics import NodeHistograms
from raftkv.database.auth.permissions import Action, iter_required_permissions
from raftkv.state_machine.store.locks import effective_key_range
from raftkv.state_machine.store.row import to_client_key

SLOW_S = 0.1
MAX_SLOW = 200

# A node keeps this many slow requests of each second, and further ones only if they are much slower.
_SLOW_PER_S = 5

# The last minute consists of slots.
_SLOT_S = 5
_SLOTS = 12

# The mean gap between samples grows by one after so many requests of a slot, up to the limit.
_REQUESTS_PER_STEP = 50
_MAX_MEAN_GAP = 100
_MAX_GAP_S = 1.0

# A slot keeps up to twice this many names of each kind.
_NAMES = 100
_NAME_BYTES = 128

# Only the first keys of a transaction or batch are looked at, and only the first levels of a key.
_KEYS = 16
_LEVELS = 3
_LEVEL = re.compile(r"[/:]*+[^/:]++[/:]")

_MAX_PROXIES = 8
_NONE = "(none)"
_NO_PREFIX = "(no prefix)"

Kind = Literal["users", "clients", "prefixes"]
KINDS: tuple[Kind, ...] = ("users", "clients", "prefixes")


class SlowRequest(Document, forbid_unknown_fields=False):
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


class _Slot:
    """The requests of a few seconds. ``seen`` includes those that don't count, such as forwarded ones."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.seen = 0
        self.requests = 0
        self.counts = {kind: Counter[str]() for kind in KINDS}

    def add(self, kind: Kind, name: str, requests: int) -> None:
        """Count a name. If there are too many, all lose the same amount, and the rare ones are dropped.

        So a name is never short of more than a hundredth of all counts (Misra and Gries, 1982).
        """
        counts = self.counts[kind]
        counts[name] += requests
        if len(counts) > 2 * _NAMES:
            loss = sorted(counts.values())[-_NAMES]
            counts -= Counter(dict.fromkeys(counts, loss))


class Activity:
    """The recent requests that clients have sent to ``node``. ``slow`` has the oldest request first."""

    def __init__(self, node: str, histograms: NodeHistograms, trusted_proxies: Sequence[str]) -> None:
        self.slow = deque[SlowRequest](maxlen=MAX_SLOW)
        self._node = node
        self._proxies = [ip_network(each) for each in trusted_proxies]
        self._stalls = histograms.stalls
        self._slots = deque([_Slot(0)], maxlen=_SLOTS)

        # The gaps are random, so that a client with a regular pattern can't fall between the samples.
        self._random = Random(node)  # noqa: S311 - it keeps no secret
        self._gap = self._until_sample = 1
        self._sample_by_s = 0.0
        self._seen_before = 0

        # These are the durations of the slow requests that were kept in the current second.
        self._second = 0
        self._kept_s: list[float] = []

    def weigh(self, began_s: float) -> int | None:
        """Return how many requests an ended request stands for, or None if it needs no ``note``.

        A slow request that isn't in the sample stands for 0. ``began_s`` is by ``perf_counter``.
        """
        now_s = perf_counter()
        self._until_sample -= 1
        if self._until_sample and now_s < self._sample_by_s:
            return None if now_s - began_s < SLOW_S else 0

        # If the gap isn't over in time, a flood has ended. This request must not stand for the flood's rest.
        weight = 1 if self._until_sample else self._gap
        self._sample_by_s = now_s + _MAX_GAP_S
        self._plan_gap(weight)
        return weight

    def _plan_gap(self, weight: int) -> None:
        """Choose the next sample, by the load of this slot or the one before it."""
        slot = self._slots[-1]
        number = _slot_number()
        if slot.number != number:
            self._seen_before = slot.seen if slot.number == number - 1 else 0
            self._slots.append(slot := _Slot(number))
        slot.seen += weight
        mean_gap = min(1 + max(slot.seen, self._seen_before) // _REQUESTS_PER_STEP, _MAX_MEAN_GAP)
        self._gap = self._until_sample = self._random.randrange(1, 2 * mean_gap)

    def note(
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
        waits: bool,
    ) -> None:
        """Count a request with the ``weight`` that ``weigh`` has just returned, and keep it if it was slow.

        ``address`` is that of its connection, and ``forwarded_for`` its header ``X-Forwarded-For``.
        ``request`` names its route. ``key`` is the key or prefix that it names outside of its commands. A
        request that ``waits`` by design is never slow.
        """
        ended_s = perf_counter()
        duration_s = ended_s - record.began_s
        is_kept = not waits and duration_s >= SLOW_S and self._maybe_make_room(duration_s)
        if not (weight or is_kept):
            return
        session = None if record.database is None else record.database.session
        user = _NONE if session is None else session.user
        client = self._client_behind(address, forwarded_for) or _NONE
        keys = [_text(each) for each in _keys_of(record, key)]
        if weight:
            self._count(user, client, keys, weight)
        if is_kept:
            ended = datetime.fromtimestamp(time(), UTC).isoformat(timespec="milliseconds")
            phases_ms = self._phases_ms(record, ended_s, "read" if is_read else "commit")
            first = next(iter(keys), None)
            duration_ms = round(duration_s * 1000)
            self.slow.append(
                SlowRequest(ended, self._node, user, client, request, first, status, duration_ms, phases_ms)
            )

    def requests(self) -> int:
        """The number of requests in the last minute."""
        return sum(slot.requests for slot in self._last_minute())

    def busiest(self, kind: Kind) -> dict[str, int]:
        """Return the most frequent names of the last minute, with their requests."""
        counts = Counter[str]()
        for slot in self._last_minute():
            counts.update(slot.counts[kind])
        return dict(counts.most_common(_NAMES))

    def _last_minute(self) -> list[_Slot]:
        return [slot for slot in self._slots if slot.number > _slot_number() - _SLOTS]

    def _client_behind(self, address: str, forwarded_for: str) -> str:
        """Return the nearest address that isn't a trusted proxy. A client can make up those before it."""
        hops = forwarded_for.rsplit(",", _MAX_PROXIES) if self._proxies else []
        with suppress(ValueError):
            while hops and any(ip_address(address) in each for each in self._proxies):
                # The zone of an IPv6 address can be any text, even one that JSON can't hold.
                address = str(ip_address(hops.pop().partition("%")[0].strip()))
        return address[:_NAME_BYTES]

    def _count(self, user: str, client: str, keys: Sequence[str], weight: int) -> None:
        slot = self._slots[-1]
        slot.requests += weight
        slot.add("users", user, weight)
        slot.add("clients", client, weight)
        for prefix in dict.fromkeys(prefix for key in keys for prefix in _prefixes_of(key)):
            slot.add("prefixes", prefix, weight)

    def _maybe_make_room(self, duration_s: float) -> bool:
        """Whether to keep a slow request. On an overloaded node all are slow, and must not cost more."""
        second = int(asyncio.get_running_loop().time())
        if second != self._second:
            self._second = second
            self._kept_s = []
        if len(self._kept_s) >= _SLOW_PER_S and duration_s < 2 * max(self._kept_s):
            return False
        self._kept_s.append(duration_s)
        return True

    def _phases_ms(self, record: AuditRecord, ended_s: float, last: str) -> dict[str, int]:
        """Return the time of each phase, the longest first. Stalls of the event loop count as ``busy``."""
        spent_s = defaultdict[str, float](float)
        since_s = record.began_s
        for phase, until_s in (*record.phases, (last, ended_s)):
            overlaps_s = (min(end_s, until_s) - max(start_s, since_s) for start_s, end_s in self._stalls)
            busy_s = min(sum(each for each in overlaps_s if each > 0), until_s - since_s)
            spent_s["busy"] += busy_s
            spent_s[phase] += until_s - since_s - busy_s
            since_s = until_s
        longest = sorted(spent_s.items(), key=lambda each: -each[1])
        return {phase: round(each_s * 1000) for phase, each_s in longest if each_s >= 0.001}


def _slot_number() -> int:
    return int(asyncio.get_running_loop().time() // _SLOT_S)


def _keys_of(record: AuditRecord, named: bytes | None) -> Iterator[bytes]:
    """Yield the first keys of a request. A range stands for its start, and a lock for its name."""
    if named is not None:
        yield named
    needs = (need for command in record.commands for need in iter_required_permissions(command))
    for action, start, end, lease in islice(needs, _KEYS):
        if action is not Action.ADMIN and not lease and (keys := effective_key_range(start, end)) is not None:
            yield to_client_key(keys[0])


def _text(key: bytes) -> str:
    """Return the start of a key. A byte that isn't UTF-8 becomes an escape, and a backslash is doubled."""
    start = key[:_NAME_BYTES].replace(b"\\", b"\\\\")
    return start.decode("utf-8", "backslashreplace")[:_NAME_BYTES]


def _prefixes_of(key: str) -> Iterable[str]:
    """Return ``a/`` and ``a/b/`` for ``a/b/c``. A key without levels stands for itself."""
    levels = _LEVEL.findall(key)[:_LEVELS]
    return accumulate(levels) if levels else (_NO_PREFIX, key.strip("\0") or _NO_PREFIX)
