"""A custom state machine, the *guest*, that is replicated in the same log as the keys. It is simpler than a
``StateMachine``: it applies commands, and can write and read a snapshot. All nodes of a cluster must have the
same guest.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Protocol, cast

from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import CustomResult, MalformedResult, Result
from raftkv.state_machine.engine.custom_chunks import (
    CustomChunkDecoder,
    encode_custom_chunks,
    is_custom_chunk,
)
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import StateExporter, StateRestorer
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.slices import Sliced

_MAX_INT_RESULT = (1 << 63) - 1

# An uncaught ``sys.exit()`` would end every member's program without a message, and again at each restart.
_CUSTOM_MACHINE_ERRORS = (Exception, SystemExit)

CustomMachineResult = bytes | str | int | bool | None


class CustomStateMachine(Protocol):
    """The methods that a custom state machine needs, for ``Node``. It needn't inherit from this class.

    It must be deterministic: equal commands in equal order must give equal results and equal snapshots in
    every process. So it must not use clocks, random numbers, I/O, or the order of a set. It runs on the
    node's event loop, so no call may take long.
    """

    def apply(self, time_ms: int, command: bytes) -> CustomMachineResult:
        """Apply a command. Any exception except ``ValueError`` stops this node, and all other members.

        Args:
            time_ms: The cluster's time in milliseconds. It is the same on all members, and never decreases.
                It isn't Unix time: it only advances while the cluster has a leader.
            command: What was passed to ``Node.propose``.

        Returns:
            The result for the caller of ``propose``: bytes, text, an integer of up to 64 bits, a bool or
            None.

        Raises:
            ValueError: The command is rejected, and the caller gets ``BadRequest`` with this message. Raise
                it only before you change the state.
        """
        ...

    def snapshot(self) -> bytes:
        """Encode the whole state. The node calls this at startup, and between two commands.

        Returns:
            The state, for ``restore``. It stays in memory until it is on disk, so keep it to some MB.
        """
        ...

    def restore(self, data: bytes) -> None:
        """Replace the whole state.

        Args:
            data: What ``snapshot`` has returned, possibly on another member or in an earlier release of your
                program.
        """
        ...


class CustomMachineError(Exception):
    """A custom state machine's method failed. ``__cause__`` is the original exception.

    The wrapper keeps callers from mistaking, for example, a ``ValueError`` for a corrupt snapshot.
    """

    def __init__(self, guest: CustomStateMachine, method: str, error: BaseException) -> None:
        super().__init__(f"{type(guest).__name__}.{method}() failed with {error!r:.300}")


def apply_custom_command(
    guest: CustomStateMachine, time_ms: int, command: bytes
) -> CustomResult | MalformedResult:
    """Call ``guest.apply`` and validate its result. Raises ``CustomMachineError``."""
    try:
        result = guest.apply(time_ms, command)
        if result is not None and not isinstance(result, bytes | str | int):
            raise TypeError(f"a state machine's result must be bytes, str, int, bool or None, not {result!r}")
        # A larger number couldn't be stored for retries.
        if isinstance(result, int) and abs(result) > _MAX_INT_RESULT:
            raise TypeError("a state machine's result must be an int of 64 bits at most")
    except ValueError as error:
        return MalformedResult(str(error))
    except _CUSTOM_MACHINE_ERRORS as error:
        raise CustomMachineError(guest, "apply", error) from error
    return CustomResult(result)


def snapshot_custom_machine(guest: CustomStateMachine) -> bytes:
    """Call ``guest.snapshot`` and validate its result. Raises ``CustomMachineError``."""
    try:
        data: object = guest.snapshot()
        if not isinstance(data, bytes | bytearray | memoryview):
            raise TypeError(f"snapshot() must return bytes, not {type(data).__name__}")

        # Copy a mutable buffer, because commands are applied while the snapshot is written.
        return bytes(data)
    except _CUSTOM_MACHINE_ERRORS as error:
        raise CustomMachineError(guest, "snapshot", error) from error


def restore_custom_machine(guest: CustomStateMachine, data: bytes) -> None:
    """Call ``guest.restore``. Raises ``CustomMachineError``."""
    try:
        result = cast(Callable[[bytes], object], guest.restore)(data)

        # An ``async def``, or a classmethod that builds a new instance, would silently restore nothing.
        if isinstance(result, (Coroutine, type(guest))) and result is not guest:
            raise TypeError(f"restore() must change self in place, not return a new {type(result).__name__}")
    except _CUSTOM_MACHINE_ERRORS as error:
        raise CustomMachineError(guest, "restore", error) from error


class CompositeMachine(KvMachine):
    """The key-value store together with ``guest``."""

    def __init__(self, guest: CustomStateMachine) -> None:
        super().__init__()
        self.custom_machine = guest
        self._now_ms = 0

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        self._now_ms = max(self._now_ms, time_ms)
        return super().apply_in_slices(time_ms, data)

    def _execute_custom(self, command: bytes) -> Result:
        return apply_custom_command(self.custom_machine, self._now_ms, command)

    def export(self) -> StateExporter:
        return _CompositeExporter(self)

    def create_restorer(self) -> StateRestorer[KvMachine]:
        return _CompositeRestorer(self._replace_state, self.custom_machine)


class CustomStateUnsupported(Exception):
    """The log or the snapshot belongs to a cluster with a custom state machine."""


class KeysOnlyMachine(KvMachine):
    """A state machine for tools that read a node's data. Raises ``CustomStateUnsupported`` rather than omit a guest's
    state.
    """

    def _execute_custom(self, command: bytes) -> Result:
        raise CustomStateUnsupported

    def create_restorer(self) -> StateRestorer[KvMachine]:
        return _KeysOnlyRestorer(self._replace_state)


class _KeysOnlyRestorer(StateRestorer[KvMachine]):
    _is_first_chunk = True

    def feed(self, chunk: bytes) -> None:
        if self._is_first_chunk and is_custom_chunk(chunk):
            raise CustomStateUnsupported
        self._is_first_chunk = self._is_first_chunk and not chunk
        super().feed(chunk)


class _CompositeExporter(StateExporter):
    """The guest's chunks, followed by those of the store."""

    def __init__(self, machine: CompositeMachine) -> None:
        super().__init__(machine)
        try:
            self._custom_chunks = encode_custom_chunks(
                snapshot_custom_machine(machine.custom_machine), machine._now_ms
            )
        except BaseException:
            super().close()
            raise

    def __next__(self) -> bytes:
        piece = next(self._custom_chunks, None)
        return super().__next__() if piece is None else piece

    def close(self) -> None:
        self._custom_chunks = iter(())
        super().close()


class _CompositeRestorer(StateRestorer[KvMachine]):
    def __init__(self, install: Callable[[MachineState], KvMachine], guest: CustomStateMachine) -> None:
        super().__init__(install)
        self._custom_machine = guest
        self._custom_chunks: list[bytes] = []
        self._decoder = CustomChunkDecoder()

    def feed(self, chunk: bytes) -> None:
        if chunk and not self._decoder.is_complete:
            self._custom_chunks.append(self._decoder.decode(chunk))
        else:
            super().feed(chunk)

    def finish(self) -> KvMachine:
        if not self._decoder.is_complete:
            raise ValueError("the custom state machine's snapshot is incomplete")
        machine = super().finish()
        assert isinstance(machine, CompositeMachine)
        machine._now_ms = self._decoder.time_ms
        restore_custom_machine(self._custom_machine, b"".join(self._custom_chunks))
        return machine
