"""What all commands and their parts have in common: their encoding, their description, and spans of keys."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import asdict, astuple, fields

from raftkv.state_machine.commands.features import COMMAND_LEVELS, FEATURE_LEVEL


class KeySpan(NamedTuple):
    """The keys from ``start`` to before ``end`` (None: no end), or a key's ``lease``, that a command uses.

    The permissions that a command needs, and its shard, follow from its spans.
    """

    start: bytes
    end: bytes | None
    reads: bool = False
    writes: bool = False
    lease: int = 0

    @staticmethod
    def for_key(key: bytes, *, reads: bool = False, writes: bool = False, lease: int = 0) -> KeySpan:
        return KeySpan(key, key + b"\0", reads, writes, lease)


class KeylessCommandError(Exception):
    """Raised for a command that has no spans. Only administrators may send such a command themselves."""


class CommandStruct(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A command, or a part of one. It is encoded as a MessagePack array: its tag if it has one, then its
    fields in order. Logs contain both, so never change a tag or the order of fields.

    NB: the types of fields and their ``Meta`` limits are checked when a struct is decoded, not when it is
    created.
    """

    def __init_subclass__(cls) -> None:
        level = COMMAND_LEVELS.get(cls.__name__)
        if level is None or level > FEATURE_LEVEL:
            raise TypeError(
                f"{cls.__name__} needs a feature level, because earlier releases don't know it. In "
                "raftkv/state_machine/commands/features.py, set FEATURE_LEVEL to one more than the last release has, "
                f'and add "{cls.__name__}" with that number to COMMAND_LEVELS'
            )

    @property
    def feature_level(self) -> int:
        """The feature level that introduced this class. What it contains may need a higher one."""
        return COMMAND_LEVELS[type(self).__name__]

    def walk(self) -> Iterator[CommandStruct]:
        """Yields this struct, and all structs that it contains at any depth."""
        values: list[object] = [self]
        while values:
            value = values.pop()
            if isinstance(value, CommandStruct):
                yield value
                values += astuple(value)
            elif isinstance(value, (list, tuple)):
                values += value

    @property
    def op(self) -> str:
        """The name of the class in snake case, such as ``delete_range``."""
        return "".join(f"_{each.lower()}" if each.isupper() else each for each in type(self).__name__)[1:]

    def describe(self) -> dict[str, Any]:
        """Returns the record's name as ``op``, and its fields, for ``raftkv wal dump``.

        Fields that are None or have their default are left out. A list of anything but records is replaced by
        its length.
        """
        defaults = _field_defaults(type(self))
        given = {name: value for name, value in asdict(self).items() if value not in (None, defaults[name])}
        return {"op": self.op, **{name: _describe_value(value) for name, value in given.items()}}


class Keyless(CommandStruct, frozen=True):
    """A command that isn't about keys."""

    def spans(self) -> Iterator[KeySpan]:
        raise KeylessCommandError


@cache
def _field_defaults(kind: type[CommandStruct]) -> dict[str, object]:
    return {field.name: field.default for field in fields(kind)}


def _describe_value(value: object) -> object:
    if isinstance(value, CommandStruct):
        return value.describe()
    if isinstance(value, list | tuple):
        are_records = all(isinstance(each, CommandStruct) for each in value)
        return [each.describe() for each in value] if are_records else len(value)
    return value.name.lower() if isinstance(value, Enum) else value
