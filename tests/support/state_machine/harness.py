"""A harness that applies commands directly to a state machine, and helpers to snapshot and restore it."""

from typing import Any

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from tools.harness.encoded import encode_level


class StateMachineHarness:
    """A state machine at a feature level. Each call applies one batch and records it in ``log``."""

    def __init__(self, level: int | None = None) -> None:
        self.machine = KvMachine()
        self.seq = 0
        self.time_ms = 0
        self.log: list[tuple[int, bytes]] = []
        self.execute(encode_level(level or FEATURE_LEVEL))

    def execute(self, command: bytes) -> Any:
        return self.execute_batch([command])[0]

    def execute_batch(self, commands: list[bytes]) -> list[Any]:
        """Apply ``commands`` as one entry."""
        self.seq += 1
        data = self.machine.encode_batch(BatchId("n1", 1, self.seq, self.seq), commands)
        self.log.append((self.time_ms, data))
        applied = self.machine.apply(self.time_ms, data)
        assert applied is not None
        assert applied.results is not None
        return list(applied.results)


def export_chunks(machine: KvMachine) -> list[bytes]:
    return [chunk for chunk in machine.export() if chunk]


def copy_via_snapshot(machine: KvMachine) -> KvMachine:
    copy = KvMachine()
    restorer = copy.create_restorer()
    for chunk in export_chunks(machine):
        restorer.feed(chunk)
    return restorer.finish()
