"""Operations and comparisons, which make up transactions and batches.

``Value("k") == b"v"`` isn't a bool but a ``Compare``, to be passed to ``when``.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NoReturn, Self

from raftkv.base.durations import Duration
from raftkv.client.encoding import Data, Key, data_bytes, duration_text, field, key_bytes


@dataclass(frozen=True, slots=True)
class Put:
    """``lease``: delete the key when this lease ends. ``ttl``: delete it after this time."""

    key: Key
    value: Data
    content_type: str | None = None
    lease: int | None = None
    ttl: Duration | None = None

    def document(self) -> dict[str, Any]:
        ttl = None if self.ttl is None else duration_text(self.ttl)
        options = _given(content_type=self.content_type, lease=self.lease, ttl=ttl)
        return {"put": field("key", key_bytes(self.key)) | field("value", data_bytes(self.value)) | options}


@dataclass(frozen=True, slots=True)
class Get:
    """The result is an ``Item`` or None."""

    key: Key

    def document(self) -> dict[str, Any]:
        return {"get": field("key", key_bytes(self.key))}


@dataclass(frozen=True, slots=True)
class GetRange:
    """The keys under ``prefix``, or from ``start`` to before ``end`` (None: all that follow). The result is a
    ``RangeResult``.
    """

    prefix: Key | None = None
    start: Key | None = None
    end: Key | None = None
    limit: int | None = None
    reverse: bool = False
    keys_only: bool = False

    def document(self) -> dict[str, Any]:
        options = _given(limit=self.limit, reverse=self.reverse or None, keys_only=self.keys_only or None)
        return {"get": range_fields(self.prefix, self.start, self.end) | options}


@dataclass(frozen=True, slots=True)
class Delete:
    key: Key

    def document(self) -> dict[str, Any]:
        return {"delete": field("key", key_bytes(self.key))}


@dataclass(frozen=True, slots=True)
class DeleteRange:
    """Delete the keys that a ``GetRange`` with these arguments returns."""

    prefix: Key | None = None
    start: Key | None = None
    end: Key | None = None

    def document(self) -> dict[str, Any]:
        return {"delete": range_fields(self.prefix, self.start, self.end)}


@dataclass(frozen=True, slots=True)
class Increment:
    """Add to a decimal number. A missing key counts as 0."""

    key: Key
    by: int = 1

    def document(self) -> dict[str, Any]:
        return {"increment": {**field("key", key_bytes(self.key)), "by": self.by}}


@dataclass(frozen=True, slots=True)
class Txn:
    """A transaction, also as a part of another one."""

    when: tuple[Compare, ...] = ()
    then: tuple[Operation, ...] = ()
    otherwise: tuple[Operation, ...] = ()

    def document(self) -> dict[str, Any]:
        return {"txn": self.fields()}

    def fields(self) -> dict[str, Any]:
        """Its parts, as ``POST /v1/txn`` takes them."""
        return {
            "if": [each.document() for each in self.when],
            "then": [each.document() for each in checked(self.then)],
            "else": [each.document() for each in checked(self.otherwise)],
        }

    @property
    def first_key(self) -> bytes | None:
        """A key that it is about; None: it only has ranges."""
        parts = (*self.when, *self.then, *self.otherwise)
        return next((key_bytes(each.key) for each in parts if hasattr(each, "key")), None)


def _given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


Operation = Put | Get | GetRange | Delete | DeleteRange | Increment | Txn


def range_fields(prefix: Key | None, start: Key | None, end: Key | None) -> dict[str, Any]:
    """Raises ``ValueError`` unless there is either a prefix, or a start or end."""
    if (prefix is None) == (start is None and end is None):
        raise ValueError("give either prefix, or start and end")
    named = {"prefix": prefix, "start": start, "end": end}
    return {
        part: text
        for name, key in named.items()
        if key is not None
        for part, text in field(name, key_bytes(key)).items()
    }


# -- compares ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Compare:
    """A comparison with ``key``; with an ``end``, with every key from ``key`` to before ``end``."""

    key: Key
    target: str
    relation: str
    operand: bytes | int | bool
    end: Key | None = None

    def document(self) -> dict[str, Any]:
        operand = field("value", self.operand) if isinstance(self.operand, bytes) else {"value": self.operand}
        end = {} if self.end is None else field("end", key_bytes(self.end))
        return {
            **field("key", key_bytes(self.key)),
            **end,
            "target": self.target,
            "op": self.relation,
            **operand,
        }

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "conditions can't be used with 'and', 'or', 'not' or 'if'. To require several, use when(a, b)"
        )


class _Target:
    """A property of ``key``; with an ``end``, of every key from ``key`` to before ``end``."""

    name = ""

    def __init__(self, key: Key, end: Key | None = None) -> None:
        self._key, self._end = key, end

    def _operand(self, operand: Any) -> bytes | int:
        if not isinstance(operand, int) or isinstance(operand, bool):
            raise TypeError(f"{self.name} is compared with a number, not with {operand!r}")
        return operand

    def _compare(self, relation: str, operand: Any) -> Compare:
        return Compare(self._key, self.name, relation, self._operand(operand), self._end)

    def __eq__(self, operand: Any) -> Compare:  # type: ignore[override]
        return self._compare("==", operand)

    def __ne__(self, operand: Any) -> Compare:  # type: ignore[override]
        return self._compare("!=", operand)

    def __lt__(self, operand: Any) -> Compare:
        return self._compare("<", operand)

    def __gt__(self, operand: Any) -> Compare:
        return self._compare(">", operand)

    __hash__ = None  # type: ignore[assignment]


class Value(_Target):
    """Compare the value with bytes or text. If the key doesn't exist, no comparison holds."""

    name = "value"

    def _operand(self, operand: Any) -> bytes | int:
        if not isinstance(operand, str | bytes):
            raise TypeError(f"a value is compared with bytes or text, not with {operand!r}")
        return data_bytes(operand)


class Version(_Target):
    """The number of writes since the key was created; 0 if it doesn't exist."""

    name = "version"


class CreateRevision(_Target):
    """Revision at which the key was created; 0 if it doesn't exist."""

    name = "create_revision"


class ModRevision(_Target):
    """Revision of the last write; 0 if the key doesn't exist."""

    name = "mod_revision"


class LeaseOf(_Target):
    """Id of the key's lease; 0 if it has none."""

    name = "lease"


def exists(key: Key) -> Compare:
    return Compare(key, "exists", "==", True)


def absent(key: Key) -> Compare:
    return Compare(key, "exists", "==", False)


# -- the transaction builder ---------------------------------------------------------------------------------


def checked(operations: Iterable[Operation]) -> tuple[Operation, ...]:
    """Raises ``TypeError`` for anything else."""
    found = tuple(operations)
    for each in found:
        if not isinstance(each, Operation):
            raise TypeError(f"expected an operation such as Put('key', 'value') or Get('key'), got {each!r}")
    return found


class TxnParts:
    """Builds a transaction step by step."""

    def __init__(self) -> None:
        self._when: list[Compare] = []
        self._then: list[Operation] = []
        self._otherwise: list[Operation] = []

    def when(self, *compares: Compare) -> Self:
        """Apply ``then`` only if all of these comparisons hold."""
        for each in compares:
            if not isinstance(each, Compare):
                raise TypeError(f"when() takes comparisons such as Value('k') == b'v', not {each!r}")
        self._when += compares
        return self

    def then(self, *operations: Operation) -> Self:
        self._then += checked(operations)
        return self

    def otherwise(self, *operations: Operation) -> Self:
        self._otherwise += checked(operations)
        return self

    @property
    def txn(self) -> Txn:
        """The transaction so far, also for use in another transaction."""
        return Txn(tuple(self._when), tuple(self._then), tuple(self._otherwise))
