"""Every command has a feature level, which also counts inside of other commands."""

from __future__ import annotations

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
from raftkv.state_machine.commands.features import COMMAND_LEVELS, STABLE_NAMES_BY_CLASS
from raftkv.state_machine.commands.operations import Increment, Put, Txn
from raftkv.state_machine.commands.steps import FenceGroup
from tests.support.state_machine.driven import Driven
from tests.support.state_machine.encoded import encode_level
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release

# Each level that a release has, with a checksum of its commands and their fields. Never change an entry.
RELEASED_LEVELS = {1: "0d04db56"}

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
def test_a_new_command_is_refused_until_its_level_is_reached(command: Command) -> None:
    driven = Driven()
    with next_release(Increment, EtcdPut, FenceGroup):
        with pytest.raises(UpgradeUnfinished, match=f"needs feature level {NEXT_LEVEL}") as raised:
            driven.machine.check_command_supported(encode(command))
        assert raised.value.outcome == Outcome.NOT_APPLIED
        driven.do(encode_level(NEXT_LEVEL))
        driven.machine.check_command_supported(encode(command))


@pytest.mark.parametrize(
    "command", [encode(BatchCommand([Txn([], [OLD], [])])), encode_level(NEXT_LEVEL), b"?"]
)
def test_other_commands_pass_during_an_upgrade(command: bytes) -> None:
    machine = Driven().machine
    with next_release(Increment):
        machine.check_command_supported(command)


def test_nothing_is_decoded_at_the_newest_level() -> None:
    machine = Driven().machine
    with patch("raftkv.state_machine.engine.machine.decode", side_effect=AssertionError):
        machine.check_command_supported(encode(OLD))


@pytest.mark.parametrize("levels", [{}, {"Forgotten": NEXT_LEVEL}], ids=["not listed", "level not raised"])
def test_a_command_without_a_supported_level_cannot_be_defined(levels: dict[str, int]) -> None:
    with patch.dict(COMMAND_LEVELS, levels), pytest.raises(TypeError, match="Forgotten needs a feature"):
        defstruct("Forgotten", [], bases=(CommandStruct,))


def subclasses(kind: type[CommandStruct]) -> Iterator[type[CommandStruct]]:
    for each in kind.__subclasses__():
        yield each
        yield from subclasses(each)


@pytest.mark.parametrize("level", RELEASED_LEVELS)
def test_a_released_level_gains_no_command_and_no_field(level: int) -> None:
    kinds = [each for each in subclasses(CommandStruct) if COMMAND_LEVELS.get(each.__name__) == level]
    shapes = sorted(
        f"{STABLE_NAMES_BY_CLASS.get(each.__name__, each.__name__)}/{len(each.__struct_fields__)}"
        for each in kinds
    )
    assert f"{crc32(' '.join(shapes).encode()):08x}" == RELEASED_LEVELS[level], (
        f"The commands of level {level} differ from those that were released. Give a new command a higher "
        "level, and define a new command instead of adding a field."
    )
