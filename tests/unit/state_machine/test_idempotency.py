"""Idempotency keys: those of users last their hour, those of clients as long as the client needs them."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.commands import results
from raftkv.state_machine.commands.results import (
    EmptyResult,
    GetResult,
    RangeResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from raftkv.state_machine.idempotency import keys as idempotency_keys
from raftkv.state_machine.idempotency import numbered_keys as idempotency_numbers
from raftkv.state_machine.idempotency.numbered_keys import format_sequenced_key, parse_sequenced_key
from raftkv.state_machine.store.row import Item
from tests.support.scale import examples
from tests.support.state_machine.driven import Driven, chunks_of, restored
from tests.support.state_machine.encoded import (
    encode_as_user,
    encode_delete,
    encode_get,
    encode_increment,
    encode_once,
    encode_put,
    encode_txn,
)

COUNT = encode_txn([], [encode_increment(b"n", 1)], [])
ONE = "0123456789abcdef" * 2
OTHER = "f" * 32


def once(driven: Driven, key: str, command: bytes = COUNT) -> Any:
    return driven.do(encode_once(key, b"print", command))


def counted(driven: Driven) -> int:
    item = driven.machine.store.get(b"n")
    return 0 if item is None else int(item.value)


def reason_of(result: Any) -> RejectionCode | None:
    return result.reason if isinstance(result, RejectedResult) else None


def test_whatever_others_do_a_key_lasts_its_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency_keys, "MAX_BYTES", 5_000)
    driven = Driven()
    first = once(driven, "payment")
    results = []
    for number in range(100):
        driven.time_ms += 1_000
        results.append(reason_of(once(driven, f"other {number}")))
    assert results[0] is None
    assert results[-1] is RejectionCode.TOO_MANY_IDEMPOTENCY_KEYS
    done = results.count(None)
    assert results == [None] * done + [RejectionCode.TOO_MANY_IDEMPOTENCY_KEYS] * (100 - done)
    driven.time_ms = idempotency_keys.RETENTION_MS - 1
    assert once(driven, "payment") == first
    assert counted(driven) == 1 + done, "what is rejected isn't done"
    driven.time_ms = idempotency_keys.RETENTION_MS
    assert reason_of(once(driven, "late")) is None, "there is room again"


def test_a_large_result_is_kept_as_done() -> None:
    driven = Driven()
    driven.do(encode_put(b"big", b"v" * 5_000))
    command = encode_txn([], [encode_increment(b"n", 1), encode_get(b"big")], [])
    first = once(driven, "key", command)
    driven.machine = restored(driven.machine)
    again = once(driven, "key", command)
    assert len(first.results) == 2
    assert again == TxnResult(True, None, first.revision)
    assert counted(driven) == 1
    assert sum(map(len, chunks_of(driven.machine))) < 3 * 5_000, "the value is there once, and in the history"


def test_a_clients_keys_are_released_by_its_next_write() -> None:
    driven = Driven()
    first = once(driven, format_sequenced_key(ONE, 1, 1))
    assert once(driven, format_sequenced_key(ONE, 1, 1)) == first
    assert reason_of(once(driven, format_sequenced_key(ONE, 2, 1))) is None  # both are on their way
    assert once(driven, format_sequenced_key(ONE, 1, 1)) == first
    driven.machine = restored(driven.machine)
    assert reason_of(once(driven, format_sequenced_key(ONE, 3, 3))) is None
    assert [len(row.results) for row in driven.machine.client_sessions.export_sessions()] == [1]
    for late in (1, 2):  # a copy that was held up, or a write that the client has given up
        assert (
            reason_of(once(driven, format_sequenced_key(ONE, late, 1)))
            is RejectionCode.IDEMPOTENCY_KEY_RELEASED
        )
    assert counted(driven) == 3


def test_a_write_that_was_given_up_before_it_arrived_is_never_applied() -> None:
    driven = Driven()
    once(driven, format_sequenced_key(ONE, 6, 6))
    assert reason_of(once(driven, format_sequenced_key(ONE, 5, 5))) is RejectionCode.IDEMPOTENCY_KEY_RELEASED
    assert counted(driven) == 1


def test_clients_and_users_have_room_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency_keys, "MAX_BYTES", 1)
    monkeypatch.setattr(idempotency_numbers, "MAX_CLIENTS", 1)
    driven = Driven()
    assert reason_of(once(driven, "a user's")) is None
    assert reason_of(once(driven, "another user's")) is RejectionCode.TOO_MANY_IDEMPOTENCY_KEYS
    for number in range(1, 1_000):  # however many one client writes
        assert reason_of(once(driven, format_sequenced_key(ONE, number, number))) is None
    assert reason_of(once(driven, format_sequenced_key(OTHER, 1, 1))) is RejectionCode.TOO_MANY_CLIENTS
    driven.time_ms = idempotency_numbers.RETENTION_MS  # it died without a word
    assert reason_of(once(driven, format_sequenced_key(OTHER, 1, 1))) is None


def test_results_that_a_client_may_still_ask_for_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency_numbers, "MAX_BYTES", 2_000)
    driven = Driven()
    results = [reason_of(once(driven, format_sequenced_key(ONE, number, 1))) for number in range(1, 50)]
    assert results[0] is None
    assert results[-1] is RejectionCode.TOO_MANY_CLIENTS
    assert reason_of(once(driven, format_sequenced_key(ONE, 50, 50))) is None, "it has released them"


@pytest.mark.parametrize(
    "key",
    [
        "client:",
        f"client:{ONE}:1",
        f"client:{ONE[1:]}:1:1",
        f"client:{ONE.upper()}:1:1",
        f"client:{ONE}:0:0",
        f"client:{ONE}:1:2",
        f"client:{ONE}:x:1",
        f"client:{ONE}:{10**15}:{10**15}",
        f"client:{ONE}:{idempotency_numbers.MAX_SEQ_WINDOW + 1}:1",
    ],
)
def test_what_only_looks_like_a_clients_key_is_a_users(key: str) -> None:
    assert parse_sequenced_key(key) is None
    driven = Driven()
    once(driven, key)
    once(driven, key)
    assert counted(driven) == 1
    assert len(driven.machine.idempotency_keys) == 1


def test_a_result_is_stored_in_full_if_it_fits() -> None:
    for size_bytes in range(results.MAX_STORED_RESULT_BYTES - 30, results.MAX_STORED_RESULT_BYTES + 2):
        result = GetResult(Item(bytes(size_bytes), 1, 1, 1, None), 1)
        fits = len(results.pack_result(result)) <= results.MAX_STORED_RESULT_BYTES
        assert results.unpack_result(results.pack_for_idempotency_cache(result, 1)) == (
            result if fits else EmptyResult(1)
        )


@pytest.mark.parametrize(("rows", "size_bytes"), [(2_000, 0), (1, 1 << 20)])
def test_a_large_result_is_not_packed_in_vain(
    monkeypatch: pytest.MonkeyPatch, rows: int, size_bytes: int
) -> None:
    found = RangeResult(((b"k", Item(bytes(size_bytes), 1, 1, 1, None)),) * rows, False, 1)
    packed: list[Any] = []
    monkeypatch.setattr(results, "pack_result", packed.append)
    results.pack_for_idempotency_cache(TxnResult(True, (found,), 1), 1)
    assert packed == [TxnResult(True, None, 1)]


def numbered_write(user: str, client: str, seq: int, behind: int, command: bytes) -> bytes:
    encoded = encode_once(format_sequenced_key(client, seq, max(1, seq - behind)), command[-4:], command)
    return encode_as_user(user, encoded) if user else encoded


NUMBERED_WRITES = st.builds(
    numbered_write,
    st.sampled_from(["", "", "", "ada"]),
    st.sampled_from([ONE, ONE, ONE, OTHER]),
    st.integers(1, 8),
    st.sampled_from([8, 8, 2, 0]),
    st.sampled_from([encode_put(b"a", b"1"), encode_put(b"b", b"2"), encode_delete(b"a"), COUNT]),
)


@given(st.lists(NUMBERED_WRITES | st.just(encode_put(b"a", b"3")), min_size=6, max_size=16), st.booleans())
@examples(60)
def test_writes_in_one_entry_fare_as_they_do_one_by_one(commands: list[bytes], is_small: bool) -> None:
    together = Driven()
    apart = Driven()
    with pytest.MonkeyPatch.context() as patch:
        if is_small:
            patch.setattr(idempotency_numbers, "MAX_BYTES", 1_500)
        found = together.do_all(commands)
        with pytest.MonkeyPatch.context() as other_patch:
            other_patch.setattr(
                "raftkv.state_machine.engine.machine.bulk_execute_sequenced_writes", lambda *_: []
            )
            assert found == [apart.do(each) for each in commands]
    one = together.machine
    other = apart.machine
    assert one.client_sessions.export_sessions() == other.client_sessions.export_sessions()
    assert one.client_sessions._bytes_by_user.total_usage == other.client_sessions._bytes_by_user.total_usage
    assert list(one.store.changes_since(0)) == list(other.store.changes_since(0))


def test_the_new_writes_of_a_client_reach_the_store_together(monkeypatch: pytest.MonkeyPatch) -> None:
    driven = Driven()
    changes = list[Any]()
    monkeypatch.setattr(driven.machine.store, "on_changes", changes.append)
    driven.do_all([numbered_write("ada", ONE, seq, 9, encode_put(b"k", b"v")) for seq in (1, 2, 3, 4, 3, 5)])
    assert list(map(len, changes)) == [1, 3, 1]


def test_a_write_that_a_later_one_of_its_entry_gives_up_is_released() -> None:
    driven = Driven()
    put = encode_put(b"k", b"v")
    numbers = [(1, 0), (2, 1), (4, 0), (3, 2)]
    found = driven.do_all([numbered_write("", ONE, seq, behind, put) for seq, behind in numbers])
    assert list(map(reason_of, found)) == [None, None, None, RejectionCode.IDEMPOTENCY_KEY_RELEASED]
    assert [list(dict(row.results)) for row in driven.machine.client_sessions.export_sessions()] == [[4]]
