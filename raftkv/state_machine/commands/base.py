"""The base classes of all commands, and ``KeySpan``, which describes the keys that a command accesses."""

from abc import abstractmethod
from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any

from msgspec import Struct
from msgspec.structs import FieldInfo, astuple, fields

from raftkv.state_machine.commands.feature_levels import COMMAND_LEVELS, FEATURE_LEVEL, STABLE_NAMES_BY_CLASS
from raftkv.state_machine.commands.footprint import Footprint


class KeySpan(Struct, frozen=True, gc=False):
    """A key range ``[start, end)`` that a command accesses. An ``end`` of None means no upper bound.

    A command's spans determine the permissions that it needs, and the shard that it runs on.
    """

    start: bytes
    end: bytes | None
    reads: bool = False
    writes: bool = False
    # If nonzero, the span stands for attaching keys to this lease, and belongs to the lease's shard.
    lease: int = 0

    @staticmethod
    def for_key(key: bytes) -> KeySpan:
        return KeySpan(key, key + b"\0")


class KeylessCommandError(Exception):
    """Raised when ``spans`` is called on a ``KeylessCommand``.

    Only administrators may send such commands directly, except for lease commands, which have their own
    permission checks.
    """


class CommandStruct(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Base class for commands and the structs nested in them.

    A struct is encoded as a MessagePack array: its tag, if any, followed by its fields in order. Logs store
    this format, so never change a tag or reorder fields.

    Field types and ``Meta`` constraints are validated on decoding, not on construction.
    """

    def __init_subclass__(cls) -> None:
        """Require a feature level: the version that all members must support before a struct is used."""
        level = COMMAND_LEVELS.get(cls.__name__)
        if level is None or level > FEATURE_LEVEL:
            raise TypeError(
                f"{cls.__name__} needs a feature level, because earlier releases don't know it. In "
                "raftkv/state_machine/commands/feature_levels.py, set FEATURE_LEVEL to one more than the "
                f'last release has, and add "{cls.__name__}" with that number to COMMAND_LEVELS'
            )

    @property
    def feature_level(self) -> int:
        """The feature level that introduced this class. Nested structs may need a higher level.

        Override this if a later level has allowed more values in a field, such as a new enum member.
        """
        return COMMAND_LEVELS[type(self).__name__]

    def walk(self) -> Iterator[CommandStruct]:
        """Yield this struct and, recursively, all structs nested in it."""
        stack: list[object] = [self]
        while stack:
            value = stack.pop()
            if isinstance(value, CommandStruct):
                yield value
                stack += astuple(value)
            elif isinstance(value, (list, tuple)):
                stack += value

    @property
    def op(self) -> str:
        """The command's stable name in ``raftkv wal dump`` and in errors, such as ``delete_range``."""
        class_name = type(self).__name__
        stable_name = STABLE_NAMES_BY_CLASS.get(class_name, class_name)
        snake_case = "".join(f"_{char.lower()}" if char.isupper() else char for char in stable_name)
        return snake_case[1:]  # without the leading underscore

    def describe(self) -> dict[str, Any]:
        """Return the struct's fields, plus its name under the key ``op``, for ``raftkv wal dump``.

        Fields that are None or have their default value are omitted. A list of anything but structs is
        replaced by its length. A field declared with ``field(name=...)`` is shown under that name.
        """
        description: dict[str, Any] = {"op": self.op}
        for field in _get_fields(type(self)):
            value = getattr(self, field.name)
            if value not in (None, field.default):
                description[field.encode_name] = _describe_value(value)
        return description


class KeyOperation:
    """Mixin for the operations on one key or range, and for comparisons."""

    __slots__ = ()

    @property
    @abstractmethod
    def footprint(self) -> Footprint: ...

    def spans(self) -> Iterator[KeySpan]:
        footprint = self.footprint
        if (key_range := footprint.key_range) is not None:
            start, end = key_range.start, key_range.end
        else:
            start, end = footprint.key, footprint.key + b"\0"
        yield KeySpan(start, end, footprint.reads, footprint.writes)
        if footprint.lease:
            # This second span stands for the use of the lease.
            yield KeySpan(start, end, writes=True, lease=footprint.lease)


class KeylessCommand(CommandStruct, frozen=True):
    """Base class for commands that aren't authorized by key range, even if they mention a key.

    For a wrapper such as ``UserCommand`` or ``IdempotentCommand``, use the spans of the command inside it.
    """

    def spans(self) -> Iterator[KeySpan]:
        raise KeylessCommandError


@cache
def _get_fields(struct_type: type[CommandStruct]) -> tuple[FieldInfo, ...]:
    return fields(struct_type)


def _describe_value(value: object) -> object:
    if isinstance(value, CommandStruct):
        return value.describe()
    if isinstance(value, list | tuple):
        are_structs = all(isinstance(element, CommandStruct) for element in value)
        return [element.describe() for element in value] if are_structs else len(value)
    return value.name.lower() if isinstance(value, Enum) else value
