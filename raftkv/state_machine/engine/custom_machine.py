"""Support for a user-defined state machine that is replicated in the same log as the key-value store.

Users implement ``CustomStateMachine``, which is simpler than ``StateMachine``: it only applies commands, and
saves and restores its state. ``CompositeMachine`` runs it alongside the store. All nodes of a cluster must
use the same custom state machine.
"""

from collections.abc import Callable, Coroutine
from typing import Protocol, cast

from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import CustomResult, MalformedResult, Result
from raftkv.state_machine.engine.custom_chunks import (
    CustomStateDecoder,
    encode_custom_state_chunks,
    is_custom_state_chunk,
)
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import StateExporter, StateRestorer
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.slices import Sliced

_MAX_INT_RESULT = (1 << 63) - 1

# Includes ``SystemExit``: an uncaught ``sys.exit()`` would silently terminate every member, and would do so
# again at each restart.
_CUSTOM_MACHINE_ERRORS = (Exception, SystemExit)

CustomMachineResult = bytes | str | int | bool | None


class CustomStateMachine(Protocol):
    """The interface of a custom state machine for ``Node``. Inheriting from this class is optional.

    It must be deterministic: the same commands in the same order must give the same results and snapshots in
    every process. Don't use clocks, random numbers, I/O, or set iteration order. Methods run on the node's
    event loop, so they must return quickly.
    """

    def apply(self, time_ms: int, command: bytes) -> CustomMachineResult:
        """Apply a command. Any exception except ``ValueError`` stops this node, and all other members.

        Args:
            time_ms: The cluster's time in milliseconds. It is the same on all members, and never decreases.
                It isn't Unix time: it only advances while the cluster has a leader.
            command: The bytes passed to ``Node.propose``.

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
            The state, for ``restore``. It stays in memory until it is on disk, so keep it to a few MB.
        """
        ...

    def restore(self, data: bytes) -> None:
        """Replace the whole state.

        Args:
            data: The output of ``snapshot``, possibly from another member or an earlier release of your
                program.
        """
        ...


class CustomMachineError(Exception):
    """A custom state machine's method failed. ``__cause__`` is the original exception.

    The wrapper keeps callers from mistaking, for example, a ``ValueError`` for a corrupt snapshot.
    """

    def __init__(self, machine: CustomStateMachine, method: str, error: BaseException) -> None:
        super().__init__(f"{type(machine).__name__}.{method}() failed with {error!r:.300}")


def apply_custom_command(
    machine: CustomStateMachine, time_ms: int, command: bytes
) -> CustomResult | MalformedResult:
    """Call ``machine.apply`` and validate its result.

    A ``ValueError`` rejects the command. Any other failure raises ``CustomMachineError``.
    """
    try:
        result = machine.apply(time_ms, command)
        if result is not None and not isinstance(result, bytes | str | int):
            raise TypeError(f"a state machine's result must be bytes, str, int, bool or None, not {result!r}")
        # A larger number couldn't be stored for retries.
        if isinstance(result, int) and abs(result) > _MAX_INT_RESULT:
            raise TypeError("a state machine's result must be an int of 64 bits at most")
    except ValueError as error:
        return MalformedResult(str(error))
    except _CUSTOM_MACHINE_ERRORS as error:
        raise CustomMachineError(machine, "apply", error) from error
    return CustomResult(result)


def snapshot_custom_machine(machine: CustomStateMachine) -> bytes:
    """Call ``machine.snapshot`` and validate its result. Raises ``CustomMachineError`` on failure."""
    try:
        data: object = machine.snapshot()
        if not isinstance(data, bytes | bytearray | memoryview):
            raise TypeError(f"snapshot() must return bytes, not {type(data).__name__}")

        # Copy a mutable buffer, because commands are applied while the snapshot is written.
        return bytes(data)
    except _CUSTOM_MACHINE_ERRORS as error:
        raise CustomMachineError(machine, "snapshot", error) from error


def restore_custom_machine(machine: CustomStateMachine, data: bytes) -> None:
    """Call ``machine.restore``. Raises ``CustomMachineError`` on failure."""
    try:
        # ``restore`` is declared to return None. The cast allows checking what it really returns.
        result = cast(Callable[[bytes], object], machine.restore)(data)

        # An ``async def``, or a classmethod that builds a new instance, would silently restore nothing.
        if isinstance(result, (Coroutine, type(machine))) and result is not machine:
            raise TypeError(f"restore() must change self in place, not return a new {type(result).__name__}")
    except _CUSTOM_MACHINE_ERRORS as error:
        raise CustomMachineError(machine, "restore", error) from error


class CompositeMachine(KvMachine):
    """A state machine that combines the key-value store with a custom state machine."""

    def __init__(self, custom_machine: CustomStateMachine) -> None:
        super().__init__()
        self.custom_machine = custom_machine
        # The time passed to the custom state machine: the highest entry time so far.
        self._custom_time_ms = 0

    def apply_in_slices(self, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
        self._custom_time_ms = max(self._custom_time_ms, time_ms)
        return super().apply_in_slices(time_ms, data)

    def _execute_custom_command(self, command: bytes) -> Result:
        return apply_custom_command(self.custom_machine, self._custom_time_ms, command)

    def export(self, *, with_history: bool = True) -> StateExporter:
        return _CompositeExporter(self, with_history=with_history)

    def create_restorer(self) -> StateRestorer[KvMachine]:
        return _CompositeRestorer(self._replace_state, self.custom_machine)


class CustomStateUnsupported(Exception):
    """The log or the snapshot belongs to a cluster with a custom state machine."""


class KvOnlyMachine(KvMachine):
    """A state machine that refuses custom state, for tools that read a node's data.

    Raises ``CustomStateUnsupported`` on a custom command or snapshot, rather than silently dropping it.
    """

    def _execute_custom_command(self, command: bytes) -> Result:
        raise CustomStateUnsupported

    def create_restorer(self) -> StateRestorer[KvMachine]:
        return _KvOnlyRestorer(self._replace_state)


class _KvOnlyRestorer(StateRestorer[KvMachine]):
    """Raises ``CustomStateUnsupported`` if the snapshot starts with custom state."""

    _is_first_chunk = True

    def feed(self, chunk: bytes) -> None:
        if self._is_first_chunk and is_custom_state_chunk(chunk):
            raise CustomStateUnsupported
        # An exporter may produce empty chunks, which don't count.
        if chunk:
            self._is_first_chunk = False
        super().feed(chunk)


class _CompositeExporter(StateExporter):
    """Exports the custom state machine's chunks, followed by the key-value store's chunks."""

    def __init__(self, machine: CompositeMachine, *, with_history: bool) -> None:
        super().__init__(machine, with_history=with_history)
        try:
            self._custom_chunks = encode_custom_state_chunks(
                snapshot_custom_machine(machine.custom_machine), machine._custom_time_ms
            )
        except BaseException:
            super().close()
            raise

    def __next__(self) -> bytes:
        chunk = next(self._custom_chunks, None)
        return super().__next__() if chunk is None else chunk

    def close(self) -> None:
        self._custom_chunks = iter(())
        super().close()


class _CompositeRestorer(StateRestorer[KvMachine]):
    """Restores both state machines from the chunks of a ``_CompositeExporter``."""

    def __init__(
        self, install: Callable[[MachineState], KvMachine], custom_machine: CustomStateMachine
    ) -> None:
        super().__init__(install)
        self._custom_machine = custom_machine
        self._custom_payloads: list[bytes] = []
        self._decoder = CustomStateDecoder()

    def feed(self, chunk: bytes) -> None:
        if chunk and not self._decoder.is_complete:
            self._custom_payloads.append(self._decoder.decode(chunk))
        else:
            super().feed(chunk)

    def finish(self) -> KvMachine:
        if not self._decoder.is_complete:
            raise ValueError("the custom state machine's snapshot is incomplete")
        machine = super().finish()
        assert isinstance(machine, CompositeMachine)
        machine._custom_time_ms = self._decoder.time_ms
        restore_custom_machine(self._custom_machine, b"".join(self._custom_payloads))
        return machine
