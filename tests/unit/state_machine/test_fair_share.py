"""No user fills a replicated table, or has access to the idempotency keys of another."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.commands import etcd
from raftkv.state_machine.commands.commands import EtcdEnvelope, encode
from raftkv.state_machine.commands.results import BatchResult, MalformedResult, RejectedResult
from raftkv.state_machine.engine import txn
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.state_machine.idempotency import keys as idempotency_keys
from raftkv.state_machine.idempotency import numbered_keys as idempotency_numbers
from raftkv.state_machine.idempotency.numbered_keys import format_sequenced_key
from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota
from tests.support.state_machine.driven import Driven, chunks_of, restored
from tests.support.state_machine.encoded import (
    encode_as_user,
    encode_batch_of,
    encode_delete,
    encode_grant,
    encode_increment,
    encode_keep_alive,
    encode_once,
    encode_put,
    encode_revoke,
    encode_tick,
    encode_txn,
)

COUNT = encode_increment(b"n", 1)
ROOM = 40
WAYS: dict[str, Callable[[int], bytes]] = {
    "keys": lambda number: encode_once(f"{number:05}", b"print", COUNT),
    "clients": lambda number: encode_once(format_sequenced_key(f"{number:032x}", 1, 1), b"print", COUNT),
    "writes of a client": lambda number: encode_once(
        format_sequenced_key("0" * 32, number, 1), b"print", COUNT
    ),
    "leases": lambda number: encode_grant(1000),
    "leases of etcd": lambda number: encode(EtcdEnvelope(etcd.EtcdGrant(-number, 1000))),
    "TTLs": lambda number: encode_put(b"%d" % number, b"", ttl_ms=1000),
    "TTLs in batches": lambda number: encode_batch_of([encode_put(b"%d" % number, b"", ttl_ms=1000)]),
    "TTLs with keys": lambda number: encode_once(
        format_sequenced_key("0" * 32, number, number),
        b"",
        encode_txn([], [encode_put(b"%d" % number, b"", ttl_ms=1000)], []),
    ),
}


@pytest.fixture(autouse=True)
def _small_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency_keys, "MAX_BYTES", ROOM * 220)
    monkeypatch.setattr(idempotency_numbers, "MAX_BYTES", ROOM * 220)
    monkeypatch.setattr(idempotency_numbers, "MAX_CLIENTS", ROOM)
    monkeypatch.setattr(txn, "MAX_LEASES", ROOM)


def do(driven: Driven, user: str, command: bytes) -> Any:
    return driven.do(command if user == NO_USER else encode_as_user(user, command))


def taken(driven: Driven, user: str, way: str) -> int:
    """How much more the user gets."""
    for count in range(2 * ROOM):
        result = do(driven, user, WAYS[way](driven.seq))
        if isinstance(result.results[0] if isinstance(result, BatchResult) else result, RejectedResult):
            return count
    raise AssertionError("there is no limit")


def founded(machine: KvMachine) -> KvMachine:
    restoring = KvMachine().create_restorer()
    for chunk in convert_for_new_cluster(chunks_of(machine), 10**6):
        restoring.feed(chunk)
    return restoring.finish()


@pytest.mark.parametrize("past", [lambda machine: machine, restored, founded])
@pytest.mark.parametrize("way", WAYS)
def test_each_user_leaves_half_of_the_rest(way: str, past: Callable[[KvMachine], KvMachine]) -> None:
    driven = Driven()
    assert taken(driven, "greedy", way) == pytest.approx(ROOM / 2, abs=1)
    driven.machine = past(driven.machine)
    assert taken(driven, "greedy", way) == 0
    assert taken(driven, "second", way) == pytest.approx(ROOM / 4, abs=1)
    assert taken(driven, "third", way) > 0
    driven.time_ms += idempotency_keys.RETENTION_MS
    driven.do(encode_tick())
    assert taken(driven, "greedy", way) == pytest.approx(ROOM / 2, abs=1), "all of it has expired"


@pytest.mark.parametrize("way", WAYS)
def test_without_credentials_the_whole_table_is_used(way: str) -> None:
    assert taken(Driven(), NO_USER, way) == pytest.approx(ROOM, abs=2)


def test_settled_writes_are_given_back_to_their_user() -> None:
    driven = Driven()
    for seq in range(1, 2 * ROOM):
        assert (
            do(driven, "ada", encode_once(format_sequenced_key("0" * 32, seq, seq), b"print", COUNT)).value
            == seq
        )
    assert taken(driven, "bob", "writes of a client") == pytest.approx(ROOM / 2, abs=1)


def test_a_user_only_counts_for_its_own_command() -> None:
    """Else a replica that has loaded a snapshot in between would differ."""
    driven = Driven()
    do(driven, "ada", encode_grant(1000))
    driven.do(encode_grant(1000))
    shares = driven.machine.leases.count_by_user
    assert (shares["ada"], shares.total_usage) == (1, 2)


def test_a_lease_counts_for_its_user_until_it_ends() -> None:
    driven = Driven()
    lease = do(driven, "ada", encode_grant(1000)).lease
    do(driven, "ada", encode_put(b"k", b"", ttl_ms=1000))
    do(
        driven,
        "ada",
        encode_txn([], [encode_put(b"undone", b"", ttl_ms=1000), COUNT, encode_increment(b"k", 1)], []),
    )
    do(driven, "bob", encode_keep_alive(lease))
    driven.machine.leases.reset_and_pause_all()
    shares = driven.machine.leases.count_by_user
    assert (shares["ada"], shares.total_usage) == (2, 2)
    do(driven, "bob", encode_revoke(lease))
    driven.do(encode_delete(b"k"))
    assert (shares.users(), shares.total_usage) == ([], 0)


@pytest.mark.parametrize("key", ["payment", format_sequenced_key("0" * 32, 1, 1)])
def test_users_have_keys_of_their_own(key: str) -> None:
    driven = Driven()
    for _ in range(2):
        assert do(driven, "ada", encode_once(key, b"print", COUNT)).value == 1
        assert do(driven, "bob", encode_once(key, b"print", COUNT)).value == 2, "not her result"
        assert do(driven, "eve", encode_once(key, b"other", COUNT)).value == 3, "not a reused key"
        driven.machine = restored(driven.machine)
    assert [driven.machine.has_stored_result(user, key) for user in ("ada", "joe")] == [True, False]


def test_a_user_can_not_release_the_writes_of_another() -> None:
    driven = Driven()
    do(driven, "eve", encode_once(format_sequenced_key("0" * 32, 9, 9), b"print", COUNT))
    assert do(driven, "ada", encode_once(format_sequenced_key("0" * 32, 1, 1), b"print", COUNT)).value == 2


@pytest.mark.parametrize("key", ["payment", format_sequenced_key("0" * 32, 1, 1)])
@pytest.mark.parametrize("users", [(NO_USER, "ada"), ("ada", NO_USER)])
def test_a_retry_is_known_after_credentials_were_turned_on_or_off(key: str, users: tuple[str, str]) -> None:
    driven = Driven()
    assert [do(driven, user, encode_once(key, b"print", COUNT)).value for user in users] == [1, 1]


def test_a_user_is_named_once_and_first() -> None:
    driven = Driven()
    inner = encode_as_user("ada", COUNT)
    assert isinstance(do(driven, "bob", inner), MalformedResult)
    assert isinstance(driven.do(encode_once("key", b"", inner)), MalformedResult)
    assert isinstance(driven.do(encode_batch_of([inner])), MalformedResult)


@given(st.integers(2, 1000), st.integers(0, 5000))
def test_however_much_moves_bring_for_one_user_others_have_room(capacity: int, brought: int) -> None:
    shares = FairShareQuota()
    shares.add("greedy", brought)
    assert shares.has_capacity("other", capacity)
    assert shares.has_capacity("greedy", capacity) == (brought < capacity / 2)
