"""A reusable distributed barrier: in each round, parties wait until enough have arrived, then all continue.

| key | value |
|---|---|
| ``barriers/{NAME}/state`` | a ``_BarrierState`` as JSON, updated only by compare-and-set |
| ``barriers/{NAME}/parties/LEASE`` | empty, and attached to the party's lease |

From its first arrival until it leaves, a party is listed in the state as a *member*. A member whose key is
missing has died. The first party to notice *breaks* the round, which makes it fail for all parties. Each
round thus ends with a single write to the state, so all parties agree on whether they passed.
"""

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
from raftkv.client.recipes.base import RecipeClientProtocol, build_recipe_prefix
from raftkv.client.recipes.permissions import ALL_ACTIONS, annotate_permission_error
from raftkv.client.recipes.view import AsyncView
from raftkv.client.results import Item
from raftkv.client.runtime.interface import Runtime
from raftkv.errors import BadRequest, RaftkvError

# Limited because the writes of parties that arrive concurrently conflict, and must be retried.
MAX_PARTIES = 100
_MAX_RECORDED_BREAKS = 16


@dataclass(frozen=True, slots=True)
class _BarrierState:
    """The barrier's shared state, as stored in its ``state`` key."""

    # The number of parties that must arrive in each round.
    parties: int
    round: int = 1
    # The members' lease ids. Membership lasts across rounds, unless a round is broken.
    members: tuple[int, ...] = ()
    # The number of parties that have arrived in this round.
    arrived: int = 0
    # ``(round number, reason)`` for the most recent broken rounds.
    breaks: tuple[tuple[int, str], ...] = ()

    def with_arrival(self, lease_id: int, parties: int) -> _BarrierState:
        """Return the state after a party arrives. The last arrival starts the next round."""
        members = self.members if lease_id in self.members else (*self.members, lease_id)
        if self.arrived + 1 < parties:
            return replace(self, parties=parties, members=members, arrived=self.arrived + 1)
        return _BarrierState(parties, self.round + 1, members, breaks=self.breaks)

    def with_broken_round(self, reason: str) -> _BarrierState:
        """Return the state after the current round is broken. The next round starts without members."""
        breaks = (*self.breaks, (self.round, reason))
        return _BarrierState(self.parties, self.round + 1, breaks=breaks[-_MAX_RECORDED_BREAKS:])

    def get_break_reason(self, round_number: int) -> str | None:
        """Return why a finished round was broken, or None if it was passed.

        A round that is too old to be covered by ``breaks`` counts as broken.
        """
        if len(self.breaks) == _MAX_RECORDED_BREAKS:
            oldest_recorded_round, _ = self.breaks[0]
            if round_number < oldest_recorded_round:
                return "this party was absent for so long that the others continued without it"
        return dict(self.breaks).get(round_number)

    @staticmethod
    def parse(value: bytes) -> _BarrierState:
        fields = json.loads(value)
        fields["members"] = tuple(fields["members"])
        fields["breaks"] = tuple(tuple(broken_round) for broken_round in fields["breaks"])
        return _BarrierState(**fields)


class _BarrierSnapshot(NamedTuple):
    """The state and the live parties, as read from the barrier's keys."""

    state: _BarrierState
    # The revision of the state's key, or 0 if that key doesn't exist.
    state_revision: int
    live_lease_ids: frozenset[int]

    @property
    def has_dead_member(self) -> bool:
        return not self.live_lease_ids.issuperset(self.state.members)


class AsyncBarrier:
    """One party of a barrier. Get one from ``AsyncClient.barrier``, and use it in one task.

    From its first ``wait`` to the end of its ``async with`` block, the other parties depend on it: if it dies
    or its block raises, their ``wait`` raises ``BarrierBroken``. Without a block, this applies only during
    ``wait``.

    Attributes:
        name: The name of the barrier.
        parties: How many parties must arrive.
    """

    def __init__(
        self, runtime: Runtime, client: RecipeClientProtocol, name: str, parties: int, ttl: Duration
    ) -> None:
        self.name = name
        self.parties = check_positive_int("parties", parties, MAX_PARTIES)
        self._runtime = runtime
        self._client = client
        self._ttl_s = to_seconds(ttl)
        self._prefix = build_recipe_prefix("barriers", name)
        self._state_key = f"{self._prefix}state"
        # Set when the party first arrives, and cleared when it leaves or fails.
        self._kept_lease: AsyncKeptLease | None = None
        # Whether the party is inside its ``async with`` block, and so stays a member between rounds.
        self._is_in_with_block = False
        self._is_waiting = False

    async def wait(self, timeout: Duration | None = None) -> int:
        """Wait until all parties have arrived. This can be called again, even after an error.

        Args:
            timeout: How long to wait, in seconds, before breaking the round for all parties. None means no
                limit.

        Returns:
            The round number, which is the same for all parties and increases with each round. Use it as a
            fencing token.

        Raises:
            BarrierBroken: A party died, failed or timed out. No party passed this round. Also raised if the
                round's outcome is no longer stored.
            BadRequest: The barrier is in use with a different number of parties. Nothing was changed.
            RuntimeError: This object is already waiting. Use one object for each task or thread.
            RaftkvError: The cluster was unavailable. Unless the others passed, they see this party as dead.
        """
        timeout_s = to_timeout_s(timeout)
        if self._is_waiting:
            raise RuntimeError(f"this object is already waiting at {self}: use one object for each task")
        self._is_waiting = True
        try:
            with annotate_permission_error(ALL_ACTIONS, self._prefix):
                round_number = await self._arrive_and_wait(timeout_s)
            if not self._is_in_with_block:
                await self._leave()
        except BaseException:
            await self._runtime.run_cleanup(self._release_lease())
            raise
        finally:
            self._is_waiting = False
        return round_number

    async def __aenter__(self) -> Self:
        self._is_in_with_block = True
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_in_with_block = False
        try:
            if error is None:
                await self._leave()
        finally:
            await self._release_lease()

    def __str__(self) -> str:
        return f"the barrier {self.name!r}"

    async def _arrive_and_wait(self, timeout_s: float | None) -> int:
        round_number, state = await self._register_arrival()
        try:
            async with self._runtime.timeout(timeout_s):
                # The last party to arrive has already ended the round, and needn't wait.
                if state.round <= round_number:
                    state = await self._wait_for_round_end(round_number)
        except TimeoutError:
            # Break the round, unless another party ends it first.
            while (snapshot := await self._read_snapshot()).state.round == round_number:
                broken_state = snapshot.state.with_broken_round("a party has waited until its timeout")
                await self._compare_and_set_state(snapshot, broken_state)
            state = snapshot.state
        if break_reason := state.get_break_reason(round_number):
            raise BarrierBroken(f"round {round_number} of {self} is broken: {break_reason}")
        return round_number

    async def _register_arrival(self) -> tuple[int, _BarrierState]:
        """Record this party's arrival, and return its round number and the resulting state."""
        was_member = self._kept_lease is not None
        if self._kept_lease is None:
            self._kept_lease = AsyncKeptLease(self._runtime, self._client, self._ttl_s, key=self._state_key)
            await self._kept_lease.start()
        lease_id = self._kept_lease.id
        while True:
            snapshot = await self._break_round_if_member_died()
            state = snapshot.state
            if was_member and lease_id not in state.members:
                raise BarrierBroken(f"{self} was broken since this party's last round")
            if state.members and state.parties != self.parties:
                raise BadRequest(
                    f"{self} is in use with {state.parties} parties, not {self.parties}. Nothing was "
                    "changed. To change the number, stop all parties first, or use another name"
                )
            put_party_key = Put(self._party_key(lease_id), b"", lease=lease_id)
            new_state = state.with_arrival(lease_id, self.parties)
            if await self._compare_and_set_state(snapshot, new_state, put_party_key):
                return state.round, new_state

    async def _wait_for_round_end(self, round_number: int) -> _BarrierState:
        """Watch the barrier until the round ends, and return the resulting state."""
        async with (
            AsyncView(self._runtime, self._client, self._prefix) as view,
            aclosing(view._iter_states()) as view_states,
        ):
            async for items in view_states:
                snapshot = self._parse_snapshot(items)
                if snapshot.has_dead_member:
                    snapshot = await self._break_round_if_member_died()
                if snapshot.state.round > round_number:
                    return snapshot.state
                if self._kept_lease is None or self._kept_lease.id not in snapshot.state.members:
                    raise BarrierBroken(f"the state of {self} was deleted, or restored from a backup")
        raise AssertionError("unreachable: the view's iterator never ends")

    async def _leave(self) -> None:
        """Leave the barrier without breaking it. If the cluster is unavailable, the party counts as dead."""
        with suppress(RaftkvError):
            while self._kept_lease is not None:
                lease_id = self._kept_lease.id
                snapshot = await self._read_snapshot()
                if lease_id not in snapshot.state.members:
                    break
                others = tuple(member for member in snapshot.state.members if member != lease_id)
                await self._compare_and_set_state(
                    snapshot,
                    replace(snapshot.state, members=others),
                    Delete(self._party_key(lease_id)),
                )
        await self._release_lease()

    async def _release_lease(self) -> None:
        """Revoke the lease, which deletes the party's key. A party that hasn't left then counts as dead."""
        lease, self._kept_lease = self._kept_lease, None
        if lease is not None:
            await lease.stop()

    async def _break_round_if_member_died(self) -> _BarrierSnapshot:
        """Break the round if a member has died, and return a fresh snapshot without dead members."""
        while (snapshot := await self._read_snapshot()).has_dead_member:
            await self._compare_and_set_state(
                snapshot, snapshot.state.with_broken_round("a party has died or failed")
            )
        return snapshot

    async def _read_snapshot(self) -> _BarrierSnapshot:
        return self._parse_snapshot({item.key: item async for item in self._client.scan(self._prefix)})

    def _parse_snapshot(self, items: dict[str, Item]) -> _BarrierSnapshot:
        """Parse the barrier's keys. This removes the state's key from ``items``."""
        state_item = items.pop(self._state_key, None)
        live_leases = frozenset(item.lease or 0 for item in items.values())
        if state_item is None:
            return _BarrierSnapshot(_BarrierState(self.parties), state_revision=0, live_lease_ids=live_leases)
        return _BarrierSnapshot(_BarrierState.parse(state_item.value), state_item.mod_revision, live_leases)

    async def _compare_and_set_state(
        self, expected: _BarrierSnapshot, state: _BarrierState, *extra_operations: Operation
    ) -> bool:
        """Write ``state``, or return False if another party has changed it since ``expected`` was read."""
        put = Put(self._state_key, json.dumps(asdict(state)), "application/json")
        result = await self._client.commit(
            Txn(
                when=(ModRevision(self._state_key) == expected.state_revision,), then=(put, *extra_operations)
            )
        )
        return result.succeeded

    def _party_key(self, lease_id: int) -> str:
        return f"{self._prefix}parties/{lease_id}"
