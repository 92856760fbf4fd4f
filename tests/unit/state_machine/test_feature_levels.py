"""Tests for the feature levels of commands, including commands nested in other commands."""

from collections.abc import Iterator
from unittest.mock import patch
from zlib import crc32

import pytest
from msgspec import defstruct

from raftkv.errors import Outcome, UpgradeUnfinished
from raftkv.state_machine.commands.base import CommandStruct
from raftkv.state_machine.commands.commands import (
    BatchCommand,
    Command,
    EtcdEnvelope,
    IdempotentCommand,
    SequencedCommand,
    ShardingCommand,
    UserCommand,
    encode,
)
from raftkv.state_machine.commands.etcd import EtcdPut, EtcdTxn
from raftkv.state_machine.commands.feature_levels import COMMAND_LEVELS, STABLE_NAMES_BY_CLASS
from raftkv.state_machine.commands.operations import Increment, Put, Txn
from raftkv.state_machine.commands.steps import FenceGroup
from tests.support.state_machine.harness import StateMachineHarness
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release
from tools.harness.encoded import encode_level

# Each released level, with a checksum of its commands and their fields. Never change an entry.
RELEASED_LEVELS = {1: "0d04db56", 2: "c043ce9e", 3: "0ec48715", 4: "5bea0e95"}

OLD = Put(b"k", b"v")
NEW = Increment(b"k", 1)
NESTED = Txn([], [OLD], [Txn([], [OLD, NEW], [])])


@pytest.mark.parametrize(
    "command",
    [
        NEW,
        NESTED,
        BatchCommand([OLD, NESTED]),
        IdempotentCommand("key", b"", NESTED),
        UserCommand("user", SequencedCommand("client", 1, 1, b"", BatchCommand([NESTED]))),
        EtcdEnvelope(EtcdTxn([], [], [EtcdTxn([], [EtcdPut(b"k", b"v")], [])])),
        ShardingCommand("home", FenceGroup()),
    ],
    ids=lambda command: command.op,
)
def test_new_command_is_rejected_until_feature_level_is_raised(command: Command) -> None:
    harness = StateMachineHarness()
    with next_release(Increment, EtcdPut, FenceGroup):
        with pytest.raises(UpgradeUnfinished, match=f"needs feature level {NEXT_LEVEL}") as raised:
            harness.machine.check_command_supported(encode(command))
        assert raised.value.outcome == Outcome.NOT_APPLIED
        harness.execute(encode_level(NEXT_LEVEL))
        harness.machine.check_command_supported(encode(command))


@pytest.mark.parametrize(
    "command", [encode(BatchCommand([Txn([], [OLD], [])])), encode_level(NEXT_LEVEL), b"?"]
)
def test_feature_check_accepts_commands_without_new_features_during_upgrade(command: bytes) -> None:
    machine = StateMachineHarness().machine
    with next_release(Increment):
        machine.check_command_supported(command)


def test_feature_check_skips_decoding_at_newest_level() -> None:
    machine = StateMachineHarness().machine
    with patch("raftkv.state_machine.engine.machine.decode", side_effect=AssertionError):
        machine.check_command_supported(encode(OLD))


@pytest.mark.parametrize("levels", [{}, {"Forgotten": NEXT_LEVEL}], ids=["not listed", "level not raised"])
def test_defining_command_without_supported_feature_level_raises_type_error(levels: dict[str, int]) -> None:
    with patch.dict(COMMAND_LEVELS, levels), pytest.raises(TypeError, match="Forgotten needs a feature"):
        defstruct("Forgotten", [], bases=(CommandStruct,))


def subclasses(cls: type[CommandStruct]) -> Iterator[type[CommandStruct]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from subclasses(subclass)


@pytest.mark.parametrize("level", RELEASED_LEVELS)
def test_released_feature_level_keeps_same_commands_and_field_counts(level: int) -> None:
    classes = [cls for cls in subclasses(CommandStruct) if COMMAND_LEVELS.get(cls.__name__) == level]
    shapes = sorted(
        f"{STABLE_NAMES_BY_CLASS.get(cls.__name__, cls.__name__)}/{len(cls.__struct_fields__)}"
        for cls in classes
    )
    assert f"{crc32(' '.join(shapes).encode()):08x}" == RELEASED_LEVELS[level], (
        f"The commands of level {level} differ from those that were released. Give a new command a higher "
        "level, and define a new command instead of adding a field."
    )
