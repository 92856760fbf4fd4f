"""A barrier: parties wait until enough of them have arrived, and then all continue.

| key | value |
|---|---|
| ``barriers/{NAME}/state`` | JSON: a ``_BarrierState``. It is only replaced if it is unchanged since it was read |
| ``barriers/{NAME}/parties/LEASE`` | empty, and attached to the party's lease |

A member of the state whose key is missing has died. Whoever sees that first breaks the round. So each round
ends with one write, which decides for all of its parties whether they have passed.
"""

from __future__ import annotations

import json
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass, replace
from types import TracebackType
from typing import NamedTuple, Self

from raftkv.base.durations import Duration, to_seconds, to_timeout_s
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.encoding import check_positive_int
from raftkv.client.errors import BarrierBroken
from raftkv.client.operations import Delete, ModRevision, Operation, Put, Txn
from raftkv.client.recipes.base import RecipeClient, build_recipe_prefix
from raftkv.client.recipes.permissions import ALL_ACTIONS, annotate_permission_error
from raftkv.client.recipes.view import AsyncView
from raftkv.client.results import Item
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import BadRequest, RaftkvError

# A barrier allows only this many parties: those that arrive at once conflict, and must repeat their writes.
MAX_PARTIES = 100
_MAX_RECORDED_BREAKS = 16


@dataclass(frozen=True, slots=True)
class _BarrierState:
    parties: int
    round: int = 1
    # The leases of the parties that have arrived in any round, and haven't left.
    members: tuple[int, ...] = ()
    # The number of parties that have arrived in this round.
    arrived: int = 0
    # The numbers of the last broken rounds, each with its reason.
    breaks: tuple[tuple[int, str], ...] = ()

    def with_arrival(self, lease: int, parties: int) -> _BarrierState:
        members = self.members if lease in self.members else (*self.members, lease)
        if self.arrived + 1 < parties:
            return replace(self, parties=parties, members=members, arrived=self.arrived + 1)
        return _BarrierState(parties, self.round + 1, members, breaks=self.breaks)

    def with_broken_round(self, why: str) -> _BarrierState:
        return _BarrierState(
            self.parties, self.round + 1, breaks=(*self.breaks, (self.round, why))[-_MAX_RECORDED_BREAKS:]
        )

    def get_break_reason(self, number: int) -> str:
        """Returns why the earlier round ``number`` was broken, or "" if it was passed."""
        if len(self.breaks) == _MAX_RECORDED_BREAKS and number < self.breaks[0][0]:
            return "this party was away for so long that the others have gone on without it"
        return dict(self.breaks).get(number, "")

    @staticmethod
    def parse(value: bytes) -> _BarrierState:
        fields = json.loads(value)
        return _BarrierState(
            **fields | {"members": tuple(fields["members"]), "breaks": tuple(map(tuple, fields["breaks"]))}
        )


class _BarrierSnapshot(NamedTuple):
    state: _BarrierState
    # The revision of the state's key, or 0 if that key doesn't exist.
    revision: int
    live_leases: frozenset[int]

    @property
    def has_dead_member(self) -> bool:
        return not self.live_leases.issuperset(self.state.members)


class AsyncBarrier:
    """One party of a barrier. Get one from ``AsyncClient.barrier``, and use it in one task.

    From its first ``wait`` to the end of its ``async with`` block, the others count on this party: if it dies
    or its block raises an error, their ``wait`` raises ``BarrierBroken``. Without a block, that holds only
    during ``wait``.

    Attributes:
        name: The name of the barrier.
        parties: How many must arrive.
    """

    def __init__(self, runtime: Runtime, calls: RecipeClient, name: str, parties: int, ttl: Duration) -> None:
        self.name = name
        self.parties = check_positive_int("parties", parties, MAX_PARTIES)
        self._runtime = runtime
        self._calls = calls
        self._ttl_s = to_seconds(ttl)
        self._prefix = build_recipe_prefix("barriers", name)
        self._state_key = f"{self._prefix}state"
        # The party has a lease only while it is a member.
        self._kept_lease: AsyncKeptLease | None = None
        self._in_block = self._is_waiting = False

    async def wait(self, timeout: Duration | None = None) -> int:
        """Wait until all parties have arrived. After that, or after an error, it can be called again.

        Args:
            timeout: How long to wait for the others, in seconds. Then the round is broken for all of its
                parties. None means no limit.

        Returns:
            The number of the round, which is the same for all of its parties, and larger in each later one.
            Use it as a fencing token.

        Raises:
            BarrierBroken: A party has died, failed or run out of time. No one has passed this round.
            BadRequest: The barrier is in use with another number of parties. Nothing was changed.
            RuntimeError: This object already waits. Use one object for each task or thread.
            RaftkvError: The cluster was unavailable. For the others, this party has died, unless they passed.
        """
        timeout_s = to_timeout_s(timeout)
        if self._is_waiting:
            raise RuntimeError(f"this object already waits at {self}: use one object for each task")
        self._is_waiting = True
        try:
            with annotate_permission_error(ALL_ACTIONS, self._prefix):
                number = await self._arrive_and_wait(timeout_s)
            if not self._in_block:
                await self._leave()
        except BaseException:
            await self._runtime.run_cleanup(self._release_lease())
            raise
        finally:
            self._is_waiting = False
        return number

    async def __aenter__(self) -> Self:
        self._in_block = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._in_block = False
        try:
            if error is None:
                await self._leave()
        finally:
            await self._release_lease()

    def __str__(self) -> str:
        return f"the barrier {self.name!r}"

    async def _arrive_and_wait(self, timeout_s: float | None) -> int:
        number, state = await self._register_arrival()
        try:
            async with self._runtime.timeout(timeout_s):
                state = state if state.round > number else await self._wait_for_round_end(number)
        except TimeoutError:
            while (state := (found := await self._read_snapshot()).state).round == number:
                await self._compare_and_set_state(
                    found, state.with_broken_round("a party has waited until its timeout")
                )
        if why_broken := state.get_break_reason(number):
            raise BarrierBroken(f"round {number} of {self} is broken: {why_broken}")
        return number

    async def _register_arrival(self) -> tuple[int, _BarrierState]:
        """Returns the number of the round, and the state after the arrival."""
        was_member = self._kept_lease is not None
        if self._kept_lease is None:
            self._kept_lease = AsyncKeptLease(self._runtime, self._calls, self._ttl_s, self._state_key)
            await self._kept_lease.start()
        lease = self._kept_lease.id
        while True:
            state = (found := await self._read_and_break_if_dead()).state
            if was_member and lease not in state.members:
                raise BarrierBroken(f"{self} was broken since this party's last round")
            if state.members and state.parties != self.parties:
                raise BadRequest(
                    f"{self} is in use with {state.parties} parties, not {self.parties}. Nothing was "
                    "changed. To change the number, stop all parties first, or use another name"
                )
            alive = Put(self._party_key(lease), b"", lease=lease)
            if await self._compare_and_set_state(
                found, changed := state.with_arrival(lease, self.parties), alive
            ):
                return state.round, changed

    async def _wait_for_round_end(self, number: int) -> _BarrierState:
        """Waits for the end of round ``number``, and returns the state after it."""
        async with (
            AsyncView(self._runtime, self._calls, self._prefix) as view,
            aclosing(view._iter_states()) as changes,
        ):
            async for items in changes:
                if (found := self._parse_snapshot(items)).has_dead_member:
                    found = await self._read_and_break_if_dead()
                if found.state.round > number:
                    return found.state
                if self._kept_lease is None or self._kept_lease.id not in found.state.members:
                    raise BarrierBroken(f"the state of {self} was deleted, or restored from a backup")
        raise AssertionError("the changes have no end")

    async def _leave(self) -> None:
        """Leaves the barrier without breaking it. If the cluster is unavailable, the party counts as dead."""
        with suppress(RaftkvError):
            while (
                self._kept_lease is not None
                and self._kept_lease.id in (found := await self._read_snapshot()).state.members
            ):
                others = tuple(each for each in found.state.members if each != self._kept_lease.id)
                await self._compare_and_set_state(
                    found, replace(found.state, members=others), Delete(self._party_key(self._kept_lease.id))
                )
        await self._release_lease()

    async def _release_lease(self) -> None:
        kept, self._kept_lease = self._kept_lease, None
        if kept is not None:
            await kept.stop()

    async def _read_and_break_if_dead(self) -> _BarrierSnapshot:
        """Reads the state, after breaking its round if a member has died."""
        while (found := await self._read_snapshot()).has_dead_member:
            await self._compare_and_set_state(
                found, found.state.with_broken_round("a party has died or failed")
            )
        return found

    async def _read_snapshot(self) -> _BarrierSnapshot:
        return self._parse_snapshot({item.key: item async for item in self._calls.scan(self._prefix)})

    def _parse_snapshot(self, items: dict[str, Item]) -> _BarrierSnapshot:
        state = items.pop(self._state_key, None)
        alive = frozenset(item.lease or 0 for item in items.values())
        if state is None:
            return _BarrierSnapshot(_BarrierState(self.parties), 0, alive)
        return _BarrierSnapshot(_BarrierState.parse(state.value), state.mod_revision, alive)

    async def _compare_and_set_state(
        self, found: _BarrierSnapshot, state: _BarrierState, *also: Operation
    ) -> bool:
        """Replaces the state that was ``found``. Returns False if another party has changed it first."""
        put = Put(self._state_key, json.dumps(asdict(state)), "application/json")
        result = await self._calls.commit(
            Txn((ModRevision(self._state_key) == found.revision,), (put, *also))
        )
        return result.succeeded

    def _party_key(self, lease: int) -> str:
        return f"{self._prefix}parties/{lease}"
