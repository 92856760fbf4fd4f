"""Tests for ``CompositeMachine``, which replicates a custom state machine alongside the key-value store."""

from typing import Any

import msgpack
import pytest

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.results import CustomResult, MalformedResult, PutResult
from raftkv.state_machine.engine.custom_machine import (
    CompositeMachine,
    CustomMachineError,
    CustomStateMachine,
)
from raftkv.state_machine.engine.machine import KvMachine
from tools.harness.encoded import (
    encode_batch_command,
    encode_custom,
    encode_idempotent,
    encode_put,
)
from tools.harness.word_list import WordListMachine


class CompositeMachineDriver:
    """Applies commands to a ``CompositeMachine``, one per batch."""

    def __init__(self, custom: CustomStateMachine) -> None:
        self.machine = CompositeMachine(custom)
        self.seq = 0

    def execute(self, command: bytes, time_ms: int = 5) -> object:
        self.seq += 1
        batch = BatchId("n1", 1, self.seq, self.seq)
        applied = self.machine.apply(time_ms, self.machine.encode_batch(batch, [command]))
        assert applied is not None
        assert applied.results is not None
        return applied.results[0]


def copy(source: CompositeMachine, custom: CustomStateMachine) -> CompositeMachine:
    other = CompositeMachine(custom)
    restoring = other.create_restorer()
    for chunk in source.export():
        restoring.feed(chunk)
    assert restoring.finish() is other
    return other


def test_custom_commands_interleave_with_puts_and_see_monotonic_time() -> None:
    words = WordListMachine()
    host = CompositeMachineDriver(words)
    assert host.execute(encode_custom(b"one"), time_ms=7) == CustomResult(1)
    assert host.execute(encode_put(b"k", b"v")) == PutResult(1, 1)
    assert host.execute(encode_custom(b"two"), time_ms=3) == CustomResult(2)
    assert words.words == ["one", "two"]
    assert words.times_ms == [7, 7]  # time never goes back


def test_rejected_custom_command_returns_malformed_result_and_changes_nothing() -> None:
    words = WordListMachine()
    host = CompositeMachineDriver(words)
    host.execute(encode_custom(b"one"))
    assert host.execute(encode_custom(b"one")) == MalformedResult("'one' is there already")
    assert words.words == ["one"]


def test_custom_commands_support_idempotency_keys_and_batches() -> None:
    words = WordListMachine()
    host = CompositeMachineDriver(words)
    idempotent = encode_idempotent("payment", b"fingerprint", encode_custom(b"one"))
    assert host.execute(idempotent) == host.execute(idempotent) == CustomResult(1)
    rejected = encode_idempotent("another", b"fingerprint", encode_custom(b"one"))
    assert host.execute(rejected) == host.execute(rejected) == MalformedResult("'one' is there already")
    batch = host.execute(encode_batch_command([encode_custom(b"two"), encode_put(b"k", b"v")]))
    assert getattr(batch, "results", None) == (CustomResult(2), PutResult(1, 1))


@pytest.mark.parametrize("result", [[b"one"], 1.5, 1 << 63])
def test_unsupported_custom_result_raises_custom_machine_error(result: Any) -> None:
    class Bad(WordListMachine):
        def apply(self, time_ms: int, command: bytes) -> int:
            return result  # type: ignore[no-any-return]

    with pytest.raises(CustomMachineError, match="a state machine's result must be"):
        CompositeMachineDriver(Bad()).execute(encode_custom(b"one"))


@pytest.mark.parametrize("count", [0, 1, 30_000])
def test_snapshot_restores_keys_and_replaces_custom_state(count: int) -> None:
    words = WordListMachine()
    host = CompositeMachineDriver(words)
    host.execute(encode_put(b"k", b"v"))
    words.words = [f"w{number}" for number in range(count)]
    other = WordListMachine()
    other.words = ["before"]
    copied = copy(host.machine, other)
    assert other.words == words.words
    assert copied.store.get(b"k") == host.machine.store.get(b"k")
    assert list(copied.export()) == list(host.machine.export())


def test_snapshot_excludes_custom_commands_applied_after_export_starts() -> None:
    words = WordListMachine()
    host = CompositeMachineDriver(words)
    host.execute(encode_custom(b"one"))
    export = host.machine.export()
    host.execute(encode_custom(b"two"))
    other = WordListMachine()
    restoring = CompositeMachine(other).create_restorer()
    for chunk in export:
        restoring.feed(chunk)
    restoring.finish()
    assert other.words == ["one"]


def test_restore_fails_if_only_snapshot_or_only_node_has_custom_machine() -> None:
    host = CompositeMachineDriver(WordListMachine())
    plain = KvMachine()
    host.execute(encode_put(b"k", b"v"))
    with pytest.raises(ValueError, match="no custom state machine"):
        CompositeMachine(WordListMachine()).create_restorer().feed(next(plain.export()))
    with pytest.raises(ValueError, match="this node has none"):
        plain.create_restorer().feed(next(host.machine.export()))


@pytest.mark.parametrize(
    "chunks",
    [
        [["guest", 5, 3, b"ab"], ["guest", 5, 0, b"c"]],
        [["guest", 5, 3, b"ab"], ["guest", 5, 0, b"cdef"]],
        [["guest", 5, 3, b""]],
        [["guest", 5, -1, b"a"]],
        [["guest", 5, 0]],
        [7],
    ],
)
def test_malformed_custom_state_chunks_are_rejected_without_changing_state(chunks: list[object]) -> None:
    words = WordListMachine()
    words.words = ["before"]
    restoring = CompositeMachine(words).create_restorer()
    *before, last = map(msgpack.packb, chunks)
    for chunk in before:
        restoring.feed(chunk)
    with pytest.raises(ValueError, match="custom state machine"):
        restoring.feed(last)
    assert words.words == ["before"]


def test_text_snapshot_of_earlier_release_is_restored_as_utf8() -> None:
    words = WordListMachine()
    restoring = CompositeMachine(words).create_restorer()
    restoring.feed(msgpack.packb(["guest", 5, 3, "café "]))
    restoring.feed(msgpack.packb(["guest", 5, 0, "thé"]))
    for chunk in KvMachine().export():
        restoring.feed(chunk)
    restoring.finish()
    assert words.words == ["café", "thé"]


def test_restore_that_returns_new_instance_is_an_error() -> None:
    class Factory(WordListMachine):
        @classmethod
        def restore(cls, data: bytes) -> Any:
            return cls()

    with pytest.raises(CustomMachineError, match="must change self in place"):
        copy(CompositeMachine(WordListMachine()), Factory())


def test_incomplete_snapshot_raises_and_leaves_custom_state_unchanged() -> None:
    host = CompositeMachineDriver(WordListMachine())
    words = WordListMachine()
    words.words = ["before"]
    host.execute(encode_custom(b"one"))
    chunks = list(host.machine.export())
    restoring = CompositeMachine(words).create_restorer()
    restoring.feed(chunks[0])
    with pytest.raises(ValueError, match="no chunk was fed"):
        restoring.finish()
    with pytest.raises(ValueError, match="incomplete"):
        CompositeMachine(words).create_restorer().finish()
    assert words.words == ["before"]
