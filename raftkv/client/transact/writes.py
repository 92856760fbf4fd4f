"""The writes that a run of a transaction has buffered for one key, and the item that they result in."""

from dataclasses import replace
from typing import NamedTuple

from raftkv.client.encoding import decode_key, encode_key, encode_value
from raftkv.client.operations import Delete, Increment, Put
from raftkv.client.results import Item
from raftkv.errors import NotANumber


class BufferedPut(NamedTuple):
    """A put, and what it does with the key's TTL or lease."""

    put: Put
    # True keeps it, and False replaces it with that of ``put``. With None, the key must not have one.
    keep_ttl: bool | None

    def after(self, earlier: BufferedPut | Delete) -> BufferedPut:
        """Return one put that has the effect of ``earlier`` followed by this one."""
        if self.keep_ttl is False or isinstance(earlier, Delete):
            return BufferedPut(self.put, keep_ttl=False)
        if earlier.keep_ttl is not False:
            return BufferedPut(self.put, None if earlier.keep_ttl is None else self.keep_ttl)
        if self.resolve(expires=_expires_after(earlier.put)).keep_ttl:
            return BufferedPut(
                replace(self.put, lease=earlier.put.lease, ttl=earlier.put.ttl), keep_ttl=False
            )
        return BufferedPut(self.put, keep_ttl=False)

    def resolve(self, *, expires: bool) -> Put:
        """Return the put for a key that does or doesn't expire. Raises ``ValueError`` instead of guessing."""
        if not expires or self.keep_ttl is False:
            return self.put
        if self.keep_ttl is None:
            key = decode_key(encode_key(self.put.key))
            raise ValueError(
                f"nothing was written: {key!r} has a TTL or a lease, and the transaction's put doesn't say "
                "what becomes of it. Pass keep_ttl=True to let the key expire as before, or keep_ttl=False "
                "to make it permanent"
            )
        return replace(self.put, keep_ttl=True)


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
    def ends_with_delete(self) -> bool:
        return isinstance(self.writes[-1], Delete)

    @property
    def preview_needs_stored_item(self) -> bool:
        return not any(map(_replaces_item, self.writes))

    @property
    def depends_on_stored_expiry(self) -> bool:
        first = next((write for write in self.writes if not isinstance(write, Increment)), None)
        return isinstance(first, BufferedPut) and first.keep_ttl is not False

    def get_content_type(self, stored: Item | None) -> str | None:
        """Return the key's content type after the writes."""
        for write in reversed(self.writes):
            if not isinstance(write, Increment):
                return None if isinstance(write, Delete) else write.put.content_type
        return None if stored is None else stored.content_type

    def build_operations(self, *, expires: bool) -> list[Put | Delete | Increment]:
        """Return the operations for a stored key that does or doesn't expire. Raises ``ValueError``."""
        operations: list[Put | Delete | Increment] = []
        for write in self.writes:
            operation = write.resolve(expires=expires) if isinstance(write, BufferedPut) else write
            operations.append(operation)
            if isinstance(operation, Increment):
                expires |= operation.ttl is not None
            else:
                expires = isinstance(operation, Put) and _expires_after(operation)
        return operations

    def preview(self, stored: Item | None) -> Item | None:
        """Return the key's item after the writes. Raises ``NotANumber`` or ``ValueError``."""
        operations = self.build_operations(expires=stored is not None and stored.lease is not None)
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


def _expires_after(put: Put) -> bool:
    return put.keep_ttl or put.ttl is not None or put.lease is not None


def _replaces_item(write: Write) -> bool:
    """Return whether nothing of the key's previous item remains after ``write``."""
    if isinstance(write, BufferedPut):
        return not write.keep_ttl
    return isinstance(write, Delete)


def _parse_counter(item: Item) -> int:
    # As on the nodes, a counter has at most 20 characters.
    if len(item.value) > 20 or not item.value.removeprefix(b"-").isdigit():
        raise NotANumber(f"nothing was written: the value of {item.key!r} isn't an integer")
    return int(item.value)
