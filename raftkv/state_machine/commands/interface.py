"""The interface of a replicated state machine.

The state machine applies command batches: each is one log entry, and contains a list of commands.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.store.slices import Sliced


@dataclass(slots=True)
class ApplyResult:
    """The result of applying a batch."""

    batch_id: BatchId
    # One result per command, or None if the batch was skipped as a duplicate or as obsolete (see
    # ``BatchDeduplicator``).
    results: Sequence[Any] | None
    # The batch's total cost in steps, the unit of work in ``cost.py``. Standalone puts and deletes without a
    # lease or TTL aren't counted.
    total_cost_steps: int = 0
    # The steps of each command, keyed by its position in the batch. Zero-cost commands may be omitted.
    command_steps: dict[int, int] = field(default_factory=dict)


class SnapshotChunkStream(Iterator[bytes], Protocol):
    """An iterator over a snapshot's chunks. An empty chunk means "no data ready yet", and can be skipped."""

    def close(self) -> None:
        """Stop the export and free its memory. Safe to call repeatedly, or after the last chunk."""
        ...


class SnapshotRestorer(Protocol):
    """Rebuilds a state machine from snapshot chunks. Both methods raise ``ValueError`` on invalid data."""

    def feed(self, chunk: bytes) -> None:
        """Consume the next chunk, which must be exactly as it was exported."""
        ...

    def finish(self) -> StateMachine:
        """Install the restored state in the machine that created this restorer, and return that machine."""
        ...


class StateMachine(Protocol):
    """A replicated state machine. It must be deterministic: the same log always produces the same state.

    Its methods run on the node's event loop, so they must return quickly. A small machine can implement
    ``export`` as ``return (chunk for chunk in [self._encode()])``, which copies the state immediately, and
    decode that single chunk in ``SnapshotRestorer.finish``.
    """

    def check_command_supported(self, command: bytes) -> None:
        """Raise ``UpgradeUnfinished`` unless all members are known to support ``command``."""
        ...

    def encode_batch(self, batch_id: BatchId, commands: Sequence[bytes]) -> bytes:
        """Encode a batch of this machine's commands for the log."""
        ...

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        """Apply an encoded batch, yielding after each *slice* of a few milliseconds of work.

        ``time_ms`` is the entry's cluster time, which is the same on all nodes.

        Return None if ``data`` isn't a batch. The caller must not start an export between slices, and must
        discard the generator if a snapshot is restored between slices.
        """
        ...

    def export(self) -> SnapshotChunkStream:
        """Return a snapshot of the current state, in chunks of about 64 KiB.

        Batches may be applied while the chunks are being read. Identical states produce identical chunks.
        Raises ``RuntimeError`` if too many exports are open.
        """
        ...

    def create_restorer(self) -> SnapshotRestorer:
        """Return a consumer for the chunks of an ``export``. The current state is usable until ``finish``."""
        ...
