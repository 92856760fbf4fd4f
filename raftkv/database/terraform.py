"""States of Terraform, as ordinary keys below ``terraform/{NAME}/``. The braces keep them in one shard.

``lock`` has what the lock's holder sent. ``state`` has the state. A large state is first written to
``parts/ID/0``, ``parts/ID/1`` ..., and then ``state`` names these parts. So a reader gets either the old
state or the new state.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from io import BytesIO
from secrets import token_hex
from typing import NamedTuple
from urllib.parse import quote

import msgspec

from raftkv.database.authorized import Database
from raftkv.database.large_requests import next_slice
from raftkv.errors import BadRequest, NotHolder, Outcome, RaftkvError
from raftkv.kv.commands.operations import Compare, Delete, DeleteRange, Operation, Put, Relation, Target, Txn
from raftkv.kv.store.row import Item
from raftkv.kv.store.store import prefix_end

PART_BYTES = 512 << 10
MAX_PARTS = 64
# The name of a part is at most this long.
_MAX_NAME_BYTES = 64
_KEY = re.compile(rb"(terraform/\{[^{}]+\}/)(?:state\Z|parts/)")
_JSON, _PARTS = "application/json", "application/vnd.raftkv.parts"


class StateKeys(NamedTuple):
    """The keys of one state. ``parts`` is a prefix."""

    state: bytes
    lock: bytes
    parts: bytes

    @staticmethod
    def below(prefix: bytes) -> StateKeys:
        return StateKeys(prefix + b"state", prefix + b"lock", prefix + b"parts/")

    def parts_named_by(self, state: Item | None) -> tuple[bytes, ...]:
        """The keys of the parts of a version of ``state``. NB: any client may have written that version."""
        if state is None or state.content_type != _PARTS:
            return ()
        names = state.value.split(maxsplit=MAX_PARTS)[:MAX_PARTS]
        return tuple(self.parts + name for name in names if len(name) <= _MAX_NAME_BYTES)


def state_keys(key: bytes) -> StateKeys | None:
    """The keys that belong together with ``key``, if that holds a state or one of its parts."""
    found = _KEY.match(key)
    return None if found is None else StateKeys.below(found[1])


def is_lock_key(key: bytes) -> bool:
    """Whether a key is the lock of a state."""
    return key.startswith(b"terraform/{") and key.endswith(b"}/lock")


class Locked(Exception):
    """Another client holds the lock. ``holder`` is what that client sent."""

    def __init__(self, holder: bytes) -> None:
        super().__init__("the state is locked")
        self.holder = holder


class TerraformState:
    """One state of Terraform, with its lock.

    Changes raise ``Locked``, and as ``Database.execute``. ``timeout_s`` applies to each step.
    """

    def __init__(self, database: Database, name: bytes, timeout_s: float) -> None:
        self._database = database
        self._timeout_s = timeout_s
        prefix = b"terraform/{%b}/" % quote(name).encode()
        self._state, self._lock, self._parts = StateKeys.below(prefix)

    @property
    def _deadline(self) -> float:
        return asyncio.get_running_loop().time() + self._timeout_s

    async def read(self, reserve: Callable[[int], None]) -> bytes | None:
        """Returns the state, or None. ``reserve`` is first called with its size, and may raise an error."""
        item = await self._database.get(self._state, deadline=self._deadline)
        if item is None or item.content_type != _PARTS:
            reserve(0 if item is None else len(item.value))
            return None if item is None else item.value
        revision, names, data = self._database.revision, dict.fromkeys(item.value.split()), BytesIO()
        reserve(len(names) * PART_BYTES)
        for name in names:
            await next_slice()
            if (part := self._database.item(self._parts + name, revision)) is None:
                raise RaftkvError(f"the state is incomplete: a key below {self._parts.decode()} was deleted")
            data.write(part.value)
        return data.getvalue()

    async def write(self, data: bytes, holder: str) -> None:
        """Replaces the state.

        ``holder`` is the id of the client's lock, or "" if it has none. Raises ``NotHolder`` if that lock is
        gone.
        """
        while True:
            held, own = await self._held_by(holder), token_hex(8).encode() + b"/"
            try:
                if await self._try_write(data, held, own):
                    return
            except RaftkvError as error:
                # If the write may have been applied, the parts must stay. The next write removes them.
                if error.outcome is Outcome.NOT_APPLIED:
                    await self._remove_parts(own)
                raise
            await self._remove_parts(own)

    async def _try_write(self, data: bytes, held: Compare, own: bytes) -> bool:
        names: list[bytes] = []
        for at in range(0, len(data), PART_BYTES) if len(data) > PART_BYTES else ():
            names.append(b"%b%d" % (own, len(names)))
            part = Put(self._parts + names[-1], data[at : at + PART_BYTES])
            await self._database.execute(part, deadline=self._deadline)

        # A client that doesn't lock may have finished its write meanwhile, and deleted these parts.
        are_there = [Compare(self._parts + name, Target.EXISTS, Relation.EQUAL, 1) for name in names]
        put = Put(self._state, b" ".join(names) or data, _PARTS if names else _JSON)
        before = DeleteRange(self._parts, self._parts + own)
        after = DeleteRange(self._parts + own + b"\xff", prefix_end(self._parts))
        return await self._change([held, *are_there], [put, before, after], len(put.key) + len(put.value))

    async def _remove_parts(self, own: bytes) -> None:
        with suppress(RaftkvError):
            await self._change([], [DeleteRange(self._parts + own, prefix_end(self._parts + own))])

    async def delete(self, holder: str) -> None:
        """Deletes the state. Raises ``NotHolder`` unless the client holds the lock.

        NB: only the lock tells a deletion from a ``force-unlock`` with another server's ``unlock_method``.
        """
        if not holder:
            await self._free_or_held_by(holder)
            raise NotHolder("the state was not deleted: lock it first, and send the lock's ID")
        deletes: list[Operation] = [Delete(self._state), DeleteRange(self._parts, prefix_end(self._parts))]
        while not await self._change([await self._held_by(holder)], deletes):
            pass

    async def lock(self, info: bytes) -> None:
        """Locks the state. ``info`` is JSON with an ``ID``. The holder may lock again."""
        while not (seen := await self._free_or_held_by(_required_id(info))).operand:
            if await self._change([seen], [Put(self._lock, info, _JSON)], len(info)):
                return

    async def unlock(self, info: bytes | None) -> None:
        """Unlocks the state, if it is locked. ``info`` is as for ``lock``, or None for any holder."""
        while True:
            compares = [] if info is None else [await self._free_or_held_by(_required_id(info))]
            if await self._change(compares, [Delete(self._lock)]):
                return

    async def _free_or_held_by(self, holder: str) -> Compare:
        """Returns the condition that the lock is unchanged. Raises ``Locked`` if it has another holder."""
        self._database.authorize(Delete(self._lock))
        item = await self._database.get(self._lock, deadline=self._deadline)
        if item is not None and _id_in(item.value) != holder:
            raise Locked(item.value)
        return Compare(
            self._lock, Target.MOD_REVISION, Relation.EQUAL, 0 if item is None else item.mod_revision
        )

    async def _held_by(self, holder: str) -> Compare:
        seen = await self._free_or_held_by(holder)
        if holder and not seen.operand:
            raise NotHolder("the state isn't locked with this ID: it may have been unlocked by force")
        return seen

    async def _change(
        self, compares: Sequence[Compare], then: Sequence[Operation], adds_bytes: int = 0
    ) -> bool:
        command = Txn(compares, then, [])
        result = await self._database.execute(command, deadline=self._deadline, adds_bytes=adds_bytes)
        return bool(result.succeeded)


def is_lock(data: bytes) -> bool:
    """Returns whether ``data`` is a request to lock or unlock: it has an ``ID``, which no state has."""
    try:
        found = msgspec.json.decode(data)
    except (ValueError, RecursionError):
        return False
    return isinstance(found, dict) and "ID" in found


def _id_in(info: bytes) -> str | None:
    try:
        found = msgspec.json.decode(info)["ID"]
    except (ValueError, TypeError, KeyError, RecursionError):
        return None
    return found if found and isinstance(found, str) else None


def _required_id(info: bytes) -> str:
    if (found := _id_in(info)) is None:
        raise BadRequest('a lock must be a JSON object with an "ID"')
    return found
