"""Replays a log of release 0.11.0. If an entry did or cost anything else now, mixed replicas would differ."""

from pathlib import Path

import pytest

from raftkv.state_machine.commands.commands import ExpireKeys, decode, decode_batch
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.slices import SLICE_ROWS
from tools.release_samples.expiry_log import KEY_COUNT, Recording, replay

RECORDING = Path(__file__).parents[2] / "releases" / "0.11.0" / "expiry" / "log.msgpack.gz"


@pytest.mark.slow
@pytest.mark.parametrize("rows_per_slice", [SLICE_ROWS, 7])
def test_each_entry_of_a_log_with_expiry_has_the_same_cost_results_and_checksum(rows_per_slice: int) -> None:
    recording = Recording.load(RECORDING)
    machine = KvMachine()
    machine.store.rows_per_slice = rows_per_slice
    assert list(replay(machine, recording.entries)) == recording.effects

    # The sweep was behind, and has ended.
    batches = [decode_batch(entry.data) for entry in recording.entries if entry.kind.name == "BATCH"]
    assert any(isinstance(decode(command), ExpireKeys) for batch in batches for command in batch.commands)
    assert max(effect.lease_count for effect in recording.effects) >= KEY_COUNT
    assert len(machine.leases) == 0
