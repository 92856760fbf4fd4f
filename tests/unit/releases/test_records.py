"""Tests that commands, results, snapshots and other records keep the encoding that the releases gave them."""

from pathlib import Path
from typing import get_args

import msgpack

from raftkv.state_machine.commands.feature_levels import COMMAND_LEVELS
from raftkv.state_machine.commands.results import Result
from tests.support.releases import LAST_RELEASE_DIR, parametrize_stores
from tools.release_samples.commands import COMMANDS, RESULTS
from tools.release_samples.records import FILE_NAME, SAMPLES


def load_records(store: Path) -> dict[str, bytes]:
    return msgpack.unpackb((store / FILE_NAME).read_bytes())


@parametrize_stores("records", since="0.9.0")
def test_records_of_each_release_decode_to_their_samples(store: Path) -> None:
    records = load_records(store)
    assert "snapshot" in records
    for name, data in records.items():
        assert SAMPLES[name].decode(data) == SAMPLES[name].value, name


def test_records_are_encoded_as_last_release_did_so_that_nodes_can_be_downgraded() -> None:
    for name, data in load_records(LAST_RELEASE_DIR / "records").items():
        assert SAMPLES[name].encode(SAMPLES[name].value) == data, name


def test_every_sample_survives_its_encoding() -> None:
    """This also covers the samples that no release has saved yet."""
    for name, sample in SAMPLES.items():
        assert sample.decode(sample.encode(sample.value)) == sample.value, name


def test_every_command_has_a_sample() -> None:
    sampled = {
        cls.__name__ for command in COMMANDS.values() for part in command.walk() for cls in type(part).mro()
    }
    assert COMMAND_LEVELS.keys() - sampled == set()


def test_every_result_has_a_sample() -> None:
    assert set(map(type, RESULTS.values())) == set(get_args(Result))
