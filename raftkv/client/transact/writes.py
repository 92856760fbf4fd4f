"""The writes that a run of a transaction has buffered for one key, and the item that they result in."""

from dataclasses import replace
from typing import NamedTuple

from raftkv.client.encoding import decode_key, encode_value
from raftkv.client.operations import Delete, Increment, Put
from raftkv.client.results import Item
from raftkv.errors import NotANumber


class BufferedPut(NamedTuple):
    """A put, and what it takes over from the key's previous item, if there is one."""

    put: Put
    keeps_content_type: bool
    keeps_ttl: bool

    def after(self, earlier: BufferedPut | Delete) -> BufferedPut:
        """Return one put that has the effect of ``earlier`` followed by this one."""
        if isinstance(earlier, Delete):
            return BufferedPut(self.put, keeps_content_type=False, keeps_ttl=False)
        put = self.put
        if self.keeps_content_type and earlier.put.content_type is not None:
            put = replace(put, content_type=earlier.put.content_type)
        if self.keeps_ttl:
            put = replace(put, lease=earlier.put.lease, ttl=earlier.put.ttl)
        return BufferedPut(
            put, self.keeps_content_type and earlier.keeps_content_type, self.keeps_ttl and earlier.keeps_ttl
        )

    def resolve(self, content_type: str | None, *, may_expire: bool) -> Put:
        """Return the put for a key that has these properties."""
        put = self.put
        if self.keeps_content_type and content_type is not None:
            put = replace(put, content_type=content_type)
        return replace(put, keep_ttl=True) if self.keeps_ttl and may_expire else put


type Write = BufferedPut | Delete | Increment


class KeyWrites(NamedTuple):
    """The writes to a key, in order. Increments stay separate, because the nodes check their bounds."""

    key: bytes
    writes: tuple[Write, ...] = ()

    def add(self, write: Write) -> KeyWrites:
        last = self.writes[-1] if self.writes else None
        if last is None or isinstance(last, Increment) or isinstance(write, Increment):
            return KeyWrites(self.key, (*self.writes, write))
        merged = write.after(last) if isinstance(write, BufferedPut) else write
        return KeyWrites(self.key, (*self.writes[:-1], merged))

    @property
    def size_bytes(self) -> int:
        values = (write.put.value for write in self.writes if isinstance(write, BufferedPut))
        return sum(len(encode_value(value)) for value in values)

    @property
    def ends_with_delete(self) -> bool:
        return isinstance(self.writes[-1], Delete)

    @property
    def preview_needs_stored_item(self) -> bool:
        return not any(map(_replaces_item, self.writes))

    @property
    def commit_needs_stored_item(self) -> bool:
        first = next((write for write in self.writes if not isinstance(write, Increment)), None)
        return first is not None and not _replaces_item(first)

    def build_operations(self, stored: Item | None) -> list[Put | Delete | Increment]:
        content_type = None if stored is None else stored.content_type
        may_expire = stored is not None and stored.lease is not None
        operations: list[Put | Delete | Increment] = []
        for write in self.writes:
            if isinstance(write, BufferedPut):
                operations.append(put := write.resolve(content_type, may_expire=may_expire))
                content_type = put.content_type
                may_expire = put.keep_ttl or put.ttl is not None or put.lease is not None
                continue
            operations.append(write)
            if isinstance(write, Delete):
                content_type, may_expire = None, False
            else:
                may_expire |= write.ttl is not None
        return operations

    def preview(self, stored: Item | None) -> Item | None:
        """Return the key's item after the writes. Raises ``NotANumber``."""
        operations = self.build_operations(stored)
        item = stored
        key = decode_key(self.key)
        for position, operation in enumerate(operations, start=1):
            lease = None if item is None else item.lease
            if isinstance(operation, Delete):
                item = None
            elif isinstance(operation, Put):
                lease = lease if operation.keep_ttl else operation.lease
                item = Item(key, encode_value(operation.value), 0, 0, 0, lease, operation.content_type)
            # A later put or delete makes the sum irrelevant, and the key may not have been read.
            elif all(isinstance(later, Increment) for later in operations[position:]):
                total = operation.by + (0 if item is None else _parse_counter(item))
                item = Item(key, b"%d" % total, 0, 0, 0, lease, None if item is None else item.content_type)
        return item


def _replaces_item(write: Write) -> bool:
    """Return whether nothing of the key's previous item remains after ``write``."""
    if isinstance(write, BufferedPut):
        return not (write.keeps_content_type or write.keeps_ttl)
    return isinstance(write, Delete)


def _parse_counter(item: Item) -> int:
    # As on the nodes, a counter has at most 20 characters.
    if len(item.value) > 20 or not item.value.removeprefix(b"-").isdigit():
        raise NotANumber(f"nothing was written: the value of {item.key!r} isn't an integer")
    return int(item.value)
