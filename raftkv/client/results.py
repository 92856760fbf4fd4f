"""Results of calls, as frozen dataclasses. Revisions are a counter of all writes in the cluster."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Self, TypeVar

from raftkv.client.encoding import key_text, read_field
from raftkv.client.errors import BadAnswer, ResultsNotKept, error_from
from raftkv.errors import Outcome, RaftkvError

Document = Mapping[str, Any]
R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Result:
    """The base of most results. ``document`` is the node's JSON, also with fields of later releases."""

    document: Document = field(default_factory=dict, kw_only=True, repr=False, compare=False)


class Listing(tuple[R, ...]):
    """A tuple of results. ``document`` is the node's JSON, which also has the ``revision``."""

    document: Document

    def __new__(cls, items: Iterable[R], document: Document | None = None) -> Self:
        listing = super().__new__(cls, items)
        listing.document = document or {}
        return listing


@dataclass(frozen=True, slots=True)
class Item:
    """A key at one revision. ``value`` is b"" if only keys were requested."""

    key: str
    value: bytes
    create_revision: int  # at which the key was created
    mod_revision: int  # of its last write
    version: int  # number of writes since it was created
    lease: int | None = None  # the key is deleted when this lease ends
    content_type: str | None = None

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises ``UnicodeDecodeError``."""
        return self.value.decode()

    def json(self) -> Any:
        """The value as JSON. Raises ``ValueError``."""
        try:
            return json.loads(self.value)
        except ValueError as error:
            error.add_note(f"The value of the key {self.key!r} is not JSON.")
            raise


@dataclass(frozen=True, slots=True)
class ReadResult(Result):
    """A key as one node has it, and how recent the node's state is."""

    item: Item | None  # None: the key doesn't exist
    revision: int  # that the node had applied
    node: str
    leader: str | None
    consistency: str  # as requested
    staleness_s: float | None = None  # for stale reads: how old the data may be


@dataclass(frozen=True, slots=True)
class PutResult(Result):
    revision: int
    version: int
    created: bool
    lease: int | None = None  # that the key is attached to


@dataclass(frozen=True, slots=True)
class DeleteResult(Result):
    deleted: int  # number of keys
    revision: int
    more: bool = False  # with a limit: the range has further keys


@dataclass(frozen=True, slots=True)
class IncrementResult:
    value: int  # the new one
    version: int


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of ``GetRange`` in a transaction. ``more``: the limit was reached."""

    items: tuple[Item, ...]
    more: bool


@dataclass(frozen=True, slots=True)
class Page(Result):
    """``prefixes``: with a delimiter, the groups of keys, like folders."""

    items: tuple[Item, ...]
    revision: int  # the same for all pages of a range
    cursor: str | None  # for the next page; None: this is the last one
    prefixes: tuple[str, ...] = ()
    count: int | None = None  # number of keys in the range, if requested


@dataclass(frozen=True, slots=True)
class TxnResult(Result):
    """``results``: one for each operation of the branch that was applied."""

    succeeded: bool  # whether the conditions held
    results: tuple[OpResult, ...]
    revision: int


@dataclass(frozen=True, slots=True)
class BatchResult(Result):
    """``results``: one for each operation. If an operation failed, its result is a ``RaftkvError``."""

    results: tuple[OpResult | RaftkvError, ...]
    revision: int


OpResult = PutResult | DeleteResult | IncrementResult | RangeResult | TxnResult | Item | None


@dataclass(frozen=True, slots=True)
class LeaseInfo(Result):
    lease: int
    ttl_s: float
    remaining_s: float | None = None
    keys: tuple[str, ...] = ()
    exact: bool = False  # only the leader knows ``remaining_s`` exactly. Others know an upper limit


@dataclass(frozen=True, slots=True)
class Event(Result):
    """A change. ``item``: for a put. ``previous``: if requested."""

    kind: str  # "put" or "delete"
    key: str
    revision: int
    item: Item | None = None
    previous: Item | None = None


@dataclass(frozen=True, slots=True)
class Holder(Result):
    """The holder of a lock, or the leader of an election, and its value."""

    lease: int
    fencing_token: int
    value: bytes = b""


@dataclass(frozen=True, slots=True)
class LockInfo(Result):
    name: str
    holder: Holder | None
    waiters: int


@dataclass(frozen=True, slots=True)
class Instance(Result):
    """A live instance of a service."""

    service: str
    id: str
    address: str
    lease: int
    meta: Mapping[str, Any] = field(default_factory=dict)
    create_revision: int = 0


@dataclass(frozen=True, slots=True)
class PartitionChange:
    """``gained``: partitions and their fencing tokens."""

    gained: dict[int, int]
    lost: frozenset[int]


# -- from JSON -----------------------------------------------------------------------------------------------


def read(kind: type[R], document: Document, /, **given: Any) -> R:
    """A ``kind`` from ``given``, and the document's fields with the other names. Unknown fields of later
    releases are ignored. Raises ``BadAnswer`` if fields are missing.
    """
    names = {each.name for each in fields(kind)}  # type: ignore[arg-type]
    values = {**document, "document": document, **given}
    try:
        return kind(**{name: value for name, value in values.items() if name in names})
    except TypeError:
        text = f"the response has no {kind.__name__}. It may not be from a raftkv node"
        raise BadAnswer(text, outcome=Outcome.UNKNOWN) from None


def read_item(document: Document) -> Item:
    lease, content_type = document.get("lease"), document.get("content_type")
    return Item(
        key=key_text(read_field(document, "key")),
        value=read_field(document, "value"),
        create_revision=int(document.get("create_revision", 0)),
        mod_revision=int(document.get("mod_revision", 0)),
        version=int(document.get("version", 0)),
        lease=int(lease) if lease else None,
        content_type=content_type if isinstance(content_type, str) else None,
    )


def read_result(headers: Mapping[str, str], document: Document | None) -> ReadResult:
    """``document``: the item; None: there is none."""
    staleness_ms = headers.get("raftkv-staleness-ms")
    return ReadResult(
        document=document or {},
        item=None if document is None else read_item(document),
        revision=int(headers.get("raftkv-revision", 0)),
        node=headers.get("raftkv-node", ""),
        leader=headers.get("raftkv-leader"),
        consistency=headers.get("raftkv-consistency", "linearizable"),
        staleness_s=None if staleness_ms is None else int(staleness_ms) / 1000,
    )


def read_page(document: Document) -> Page:
    count = document.get("count")
    return Page(
        document=document,
        items=tuple(map(read_item, document.get("items", ()))),
        revision=int(document["revision"]),
        cursor=document.get("cursor"),
        prefixes=tuple(map(_prefix, document.get("prefixes", ()))),
        count=None if count is None else int(count),
    )


def _prefix(document: Any) -> str:
    return document if isinstance(document, str) else key_text(read_field(document, "prefix"))


def read_txn(document: Document, revision: int | None = None) -> TxnResult:
    """``revision``: of the outer transaction, if there is one."""
    _check_results(document)
    own = int(document.get("revision", revision or 0))
    results = tuple(_read_result(each, own) for each in document["results"])
    return TxnResult(bool(document["succeeded"]), results, own, document=document)


def read_batch(document: Document) -> BatchResult:
    _check_results(document)
    revision = int(document["revision"])
    return BatchResult(
        tuple(
            error_from(each["error"], 0, "a node") if "error" in each else _read_result(each, revision)
            for each in document["results"]
        ),
        revision,
        document=document,
    )


def _check_results(document: Document) -> None:
    """Raises ``ResultsNotKept``."""
    if document["results"] is None:
        extra = {name: document[name] for name in ("revision", "succeeded") if name in document}
        raise ResultsNotKept(str(document.get("detail")), outcome=Outcome.APPLIED, extra=extra)


def _read_result(document: Document, revision: int) -> OpResult:
    match document:
        case {"put": put}:
            return read(PutResult, {"revision": revision, **put})
        case {"get": {"items": items, **rest}}:
            return RangeResult(tuple(map(read_item, items)), bool(rest.get("more")))
        case {"get": {"item": item}}:
            return None if item is None else read_item(item)
        case {"delete": delete}:
            return read(DeleteResult, {"revision": revision, **delete})
        case {"increment": increment}:
            return read(IncrementResult, increment)
        case {"txn": txn}:
            return read_txn(txn, revision)
        case _:
            raise ValueError(f"not a result of an operation: {dict(document)}")


def read_lease(document: Document) -> LeaseInfo:
    remaining_ms = document.get("remaining_ms")
    return LeaseInfo(
        document=document,
        exact=bool(document.get("exact")),
        lease=int(document["lease"]),
        ttl_s=int(document.get("ttl_ms", 0)) / 1000,
        remaining_s=None if remaining_ms is None else int(remaining_ms) / 1000,
        keys=tuple(key_text(read_field(each, "key")) for each in document.get("keys", ())),
    )


def read_holder(document: Document | None) -> Holder | None:
    return read_place(document) if document else None


def read_place(document: Document) -> Holder:
    return read(Holder, document, value=read_field(document, "value"))
