"""The interface of a replicated state machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.store.slices import Sliced


@dataclass(slots=True)
class ApplyResult:
    """An applied batch, with a result for each command; ``results`` is None if it had been applied before."""

    batch_id: BatchId
    results: Sequence[Any] | None
    # The batch's cost in steps (``cost.py``), without plain puts and deletes.
    work: int = 0
    # The steps of each command, by its position in the batch. Free commands may be absent.
    command_steps: dict[int, int] = field(default_factory=dict)


class SnapshotChunkStream(Iterator[bytes], Protocol):
    """The chunks of a snapshot. Empty chunks mean that there is more to do; they can be left out."""

    def close(self) -> None:
        """Stop early and free the memory. Can be called repeatedly, and after the last chunk."""
        ...


class SnapshotRestorer(Protocol):
    """A state machine that is being read from a snapshot. Both methods raise ValueError if it is invalid."""

    def feed(self, chunk: bytes) -> None:
        """Take the next chunk, exactly as it was exported."""
        ...

    def finish(self) -> StateMachine:
        """Replace the state of the machine that created this object, and return that machine."""
        ...


class StateMachine(Protocol):
    """A replicated state machine. It must be deterministic: equal logs give equal states.

    It runs in the turns of a node, so no call may take long. A small machine can implement ``export`` as
    ``return (chunk for chunk in [self._encode()])``, which copies the state at once, and decode that one
    chunk in ``finish``.
    """

    def check_supported(self, command: bytes) -> None:
        """Raises ``UpgradeUnfinished`` unless all members are known to understand ``command``."""
        ...

    def encode_batch(self, batch: BatchId, commands: Sequence[bytes]) -> bytes:
        """Encode a batch of this machine's commands for the log."""
        ...

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        """Apply an encoded batch at the cluster time ``time_ms``. Returns None if it isn't a batch. Between
        two slices, no export may begin. If a snapshot is restored then, the other slices must be dropped.
        """
        ...

    def export(self) -> SnapshotChunkStream:
        """The current state, in chunks of about 64 KiB. Batches may be applied between any two of them.
        Equal states give equal chunks. Raises RuntimeError if too many other exports are in progress.
        """
        ...

    def create_restorer(self) -> SnapshotRestorer:
        """An object that takes the chunks of an ``export``. This machine is usable until ``finish``."""
        ...
