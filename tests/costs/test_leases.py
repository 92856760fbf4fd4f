"""No entry visits all leases, whatever has happened to them. Counted in function calls."""

from __future__ import annotations

from cProfile import Profile
from itertools import count

from raftkv.kv.commands import encode_grant, encode_keep_alive, encode_revoke, encode_tick
from raftkv.kv.etcd.commands import EtcdStep, encode
from raftkv.kv.etcd.importing import Part
from raftkv.kv.results import EtcdResult
from tests.kv.driven import Driven

LEASES = range(1, 2_001)
TTL_MS = 1_000
MAX_CALLS = 200


def _calls(driven: Driven, command: bytes) -> int:
    with Profile() as profile:
        driven.do(command)
    return sum(each.callcount for each in profile.getstats())


def test_the_end_of_an_import() -> None:
    driven, numbers = Driven(), count(1)

    def part(*content: object) -> bytes:
        return encode([EtcdStep.IMPORT, 7, next(numbers), *content])

    leases = [value for lease in LEASES for value in (lease, TTL_MS)]
    for command in (part(Part.BEGIN), part(Part.LEASES, leases), part(Part.FOLLOW)):
        assert isinstance(driven.do(command), EtcdResult)
    assert _calls(driven, part(Part.FINISH)) < MAX_CALLS
    assert driven.machine.due_ms == driven.time_ms + TTL_MS


def test_the_time_at_which_renewed_and_revoked_leases_would_have_expired() -> None:
    driven = Driven()
    for lease in LEASES:
        driven.do(encode_grant(TTL_MS, lease))
    driven.time_ms += TTL_MS // 2
    for lease in LEASES:
        driven.do(encode_keep_alive(lease) if lease % 2 else encode_revoke(lease))
    driven.time_ms += TTL_MS // 2
    assert _calls(driven, encode_tick()) < MAX_CALLS
    assert len(driven.machine.leases) == len(LEASES) // 2
