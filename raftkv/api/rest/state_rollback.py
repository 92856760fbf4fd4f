"""Rolls back a Terraform state as a whole: its key ``state``, and the parts that it names (decision 82).

Like Terraform's own write, a rollback stores the parts first, and then switches to them in one transaction.
Each transaction requires that the state is neither locked nor changed. Any step may be repeated.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Literal, NamedTuple

from raftkv.api.http.request import Request
from raftkv.api.rest.operations import Comparison, DeleteFields, OneOperation, PutFields, Transaction
from raftkv.api.sharding.history import HistoryRange
from raftkv.database import terraform
from raftkv.database.history.merging import KeyStates, Then, is_same
from raftkv.database.terraform import StateKeys
from raftkv.errors import PermissionDenied, QuotaExceeded, RevisionCompacted
from raftkv.kv.store.row import Item, key_text

Reason = Literal["changed", "gone", "leased", "locked", "partial", "unused"]
Apply = Callable[[Transaction], Awaitable[bool]]
"""Applies a transaction, and returns whether its conditions held."""


class PlannedWrite(NamedTuple):
    """A planned write of one key.

    ``mod_revision`` is the key's current one, or 0 if the key doesn't exist. ``size_bytes`` is the size of
    the value to write, or None for a deletion.
    """

    key: bytes
    mod_revision: int
    size_bytes: int | None


class StatePlan(NamedTuple):
    """What is left to do for a state, unless there is a ``reason`` to skip it.

    ``old_parts`` are the parts that the state names at the target, and ``new_parts`` those at the preview.
    """

    keys: StateKeys
    reason: Reason | None = None
    # This is the current revision of the key ``state``.
    mod_revision: int = 0
    old_parts: tuple[bytes, ...] = ()
    new_parts: tuple[bytes, ...] = ()
    writes: tuple[PlannedWrite, ...] = ()
    growth_bytes: int = 0

    def reason_for(self, key: bytes) -> Reason | None:
        """Return why a key of this state is skipped, or None if it isn't.

        A part that the state doesn't name is left over, or still being written.
        """
        is_used = key == self.keys.state or key in self.old_parts or key in self.new_parts
        return self.reason or (None if is_used else "unused")


class StateRollbacks:
    """Plans and carries out the rollbacks of the Terraform states within a range.

    ``history`` has two moments: the target, and the preview. Use this object only after ``history`` has
    pinned them. Its methods raise as those of ``HistoryRange``.
    """

    def __init__(self, request: Request, keys: tuple[bytes, bytes | None], history: HistoryRange) -> None:
        self._request, self._history = request, history
        self._start, self._end = keys
        self._last: StatePlan | None = None

    async def plan_for(self, key: bytes) -> StatePlan | None:
        """Return the plan for the state that ``key`` belongs to, or None if it is neither a state nor a part.

        A state's keys follow each other, so only the last plan is cached.
        """
        if (keys := terraform.state_keys(key)) is None:
            return None
        if self._last is None or self._last.keys != keys:
            try:
                self._last = await self._plan(keys) if self._has(keys.state) else StatePlan(keys, "partial")
            except PermissionDenied:
                self._last = StatePlan(keys, "partial")
        return self._last

    def needs_plan(self, key: bytes) -> bool:
        """Whether ``plan_for`` would have to read another state, which takes a while."""
        return terraform.state_keys(key) not in (None, self._last and self._last.keys)

    async def missed_state(self) -> bytes | None:
        """Return the key of a state within the range that differs only in parts before the range, if any."""
        keys = terraform.state_keys(self._start)
        if keys is None or not self._has(keys.state) or (plan := await self.plan_for(keys.state)) is None:
            return None
        is_missed = plan.writes and not any(self._has(each.key) for each in plan.writes)
        return keys.state if is_missed else None

    def _has(self, key: bytes) -> bool:
        return self._start <= key and (self._end is None or key < self._end)

    async def _read(self, key: bytes) -> KeyStates:
        found = await HistoryRange(self._request, (key, key + b"\0"), self._history.moments).next_keys(1)
        return found[0] if found else KeyStates(key, None, [Then(None), Then(None)])

    async def _plan(self, keys: StateKeys) -> StatePlan:
        """Work out the writes that roll back a state. Parts are read one at a time, and no value is kept."""
        state = await self._read(keys.state)
        if any(each.is_gone for each in state.then):
            return StatePlan(keys, "gone" if any(each.may_be_permanent for each in state.then) else "leased")
        old_parts, new_parts = (keys.parts_named_by(each.item) for each in state.then)
        writes: list[PlannedWrite] = []
        growth_bytes = 0
        for key in dict.fromkeys((keys.state, *old_parts, *new_parts)):
            _, now, (target, previewed) = state if key == keys.state else await self._read(key)
            if key != keys.state and key not in old_parts:
                target = Then(None)
            if target.is_gone or previewed.is_gone or (key in old_parts and target.item is None):
                return StatePlan(keys, "gone")
            if any(each.lease for each in (target.item, previewed.item) if each):
                return StatePlan(keys, "leased")
            if is_same(target.item, now):
                continue
            # NB: an earlier attempt may have written a part, and removed it again.
            if not is_same(previewed.item, now) or (key == keys.state and previewed.change is not None):
                return StatePlan(keys, "changed")
            writes.append(PlannedWrite(key, _revision_of(now), target.item and len(target.item.value)))
            growth_bytes += _size_of(target.item) - _size_of(now)
        if writes:
            # A state that the preview has shown as locked stays as it is, even if it was unlocked since.
            _, lock, (_, previewed) = await self._read(keys.lock)
            if lock or previewed.item:
                return StatePlan(keys, "locked")
        return StatePlan(keys, None, _revision_of(state.now), old_parts, new_parts, (*writes,), growth_bytes)

    async def carry_out(self, plan: StatePlan, apply: Apply, max_bytes: int) -> bool:
        """Make the writes of ``plan``, with at most ``max_bytes`` in one request.

        Returns False if a key has changed meanwhile. The caller must then get the plan again.

        The state is unchanged if this fails. After a timeout, the parts that were stored remain for the next
        attempt, until the state is written.
        """
        self._last, keys = None, plan.keys
        guards = [_has_revision(keys.state, plan.mod_revision), _has_revision(keys.lock, 0)]
        early = [each for each in plan.writes if each.key in plan.old_parts]
        if sum(each.size_bytes or 0 for each in plan.writes) <= max_bytes:
            early = []
        last = [each for each in plan.writes if each not in early]
        # Another rollback may have removed the parts again.
        written = {each.key for each in last}
        are_there = [Comparison(key=key, target="exists") for key in plan.old_parts if key not in written]
        try:
            for writes, compares in (*(([each], guards) for each in early), (last, guards + are_there)):
                if not await apply(await self._transaction(compares, writes)):
                    break
            else:
                self._last = plan._replace(writes=())
                return True
        except QuotaExceeded:
            await _remove_early_parts(plan, early, apply)
            raise
        await _remove_early_parts(plan, early, apply)
        return False

    async def _transaction(self, compares: list[Comparison], writes: Iterable[PlannedWrite]) -> Transaction:
        found = Transaction([*compares])
        for key, mod_revision, size_bytes in writes:
            found.compares.append(_has_revision(key, mod_revision))
            if size_bytes is None:
                found.then.append(_deletion(key))
            elif (item := (await self._read(key)).then[0].item) is not None:
                put = PutFields(key=key, value=item.value, content_type=item.content_type)
                found.then.append(OneOperation(put=put))
            else:
                raise RevisionCompacted(f"the old version of {key_text(key)!r} has just been removed")
        return found


async def _remove_early_parts(plan: StatePlan, early: Iterable[PlannedWrite], apply: Apply) -> None:
    """Delete the parts that a failed rollback has stored, unless the state has changed.

    A state that has changed either names these parts now, or its write has removed them.
    """
    if deletions := [_deletion(each.key) for each in early if each.key not in plan.new_parts]:
        await apply(Transaction([_has_revision(plan.keys.state, plan.mod_revision)], deletions))


def _has_revision(key: bytes, mod_revision: int) -> Comparison:
    return Comparison(key=key, target="mod_revision", value=mod_revision)


def _deletion(key: bytes) -> OneOperation:
    return OneOperation(delete=DeleteFields(key=key))


def _revision_of(item: Item | None) -> int:
    return 0 if item is None else item.mod_revision


def _size_of(item: Item | None) -> int:
    return 0 if item is None else len(item.value)
