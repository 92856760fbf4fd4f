"""Finds the overdue keys that a log entry's commands may meet, so that the entry can delete them first.

A key is *overdue* from the end of its own TTL until it is deleted. Each entry deletes a limited number of
such keys, oldest first. If many end at once, this *sweep* falls behind, and only then is a search needed.

The search follows a range as far as its command may visit it, in either branch of a transaction. It gives up
on a command that meets many overdue keys, because deleting them all would hold up the log. That command is
postponed, and comes a little further with each attempt.

NB: What the search finds decides the order of revisions. So it must be the same on every node, and in
every release of a feature level. That is why it doesn't follow ``Footprint``, whose estimates may be refined.
"""

from collections.abc import Callable
from itertools import groupby
from math import inf
from typing import assert_never

from raftkv.state_machine.commands import commands, etcd
from raftkv.state_machine.commands.commands import Command, ExpireKeys, KeepAlive, RevokeLease
from raftkv.state_machine.commands.cost import KEY_TTL_EXPIRY_COST, MIN_RANGE_DELETE_COST, expiry_budget_steps
from raftkv.state_machine.commands.etcd import EtcdDelete, EtcdPut, EtcdRange
from raftkv.state_machine.commands.nesting import LeafCommand, iter_leaves
from raftkv.state_machine.commands.operations import (
    CLAIM_SUFFIX,
    Claim,
    Compare,
    CompareTarget,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Put,
    Touch,
)
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.row import unpack_lease_id
from raftkv.state_machine.store.slices import Sliced
from raftkv.state_machine.store.store import prefix_end


class _SearchAbandoned(Exception):
    """A command's ranges have too many overdue keys, or more keys than its work budget allows."""


class OverdueKeySearch:
    """The search for one entry. Pass it the commands in order, before any of them is executed."""

    def __init__(self, state: MachineState, work_limit: int) -> None:
        self._state = state
        self._store = state.store
        self._work_limit = work_limit
        # How many keys the earlier operations may delete or claim. A range with a limit may reach that much
        # further than it would now.
        self._extra_reach = 0
        # The remaining fields describe the current command. The dict is an ordered set.
        self._lease_ids: dict[int, None] = {}
        self._live_row_count = 0
        self._overdue_row_count = 0

    def find_leases(self, command: Command) -> Sliced[tuple[list[int], bool]]:
        """Return the overdue key TTLs that ``command`` may meet, and whether these are all of them."""
        self._lease_ids = {}
        self._live_row_count = self._overdue_row_count = 0
        try:
            # To take several jobs, a transaction repeats one claim.
            for count, (operation, repeats) in enumerate(groupby(iter_leaves(command)), 1):
                yield from self._search_operation(operation, len(list(repeats)))
                if count % self._store.rows_per_slice == 0:
                    yield
        except _SearchAbandoned:
            return list(self._lease_ids), False
        return list(self._lease_ids), True

    def _search_operation(self, operation: LeafCommand, repeat_count: int) -> Sliced[None]:
        match operation:
            case Get() | Touch() | Compare(end=None):
                self._is_live(operation.key)
            case Put() | EtcdPut() | Delete() | Increment():
                self._is_live(operation.key)
                if isinstance(operation, Put | EtcdPut):
                    self._note_if_overdue(operation.lease or 0)
                self._extra_reach += 1
            case Compare():
                limit = 1 if operation.target == CompareTarget.EXISTS else inf
                yield from self._search_range(operation.key, operation.end or None, limit)
            case GetRange():
                # A range with a limit reads one more key, to learn whether it has more.
                limit = operation.limit + 1
                yield from self._search_range(
                    operation.start, operation.end, limit, reverse=operation.reverse
                )
            case EtcdRange() if operation.revision <= 0:
                # Whatever its limit, the result has the number of keys in the whole range.
                yield from self._search_range(operation.start, operation.end, inf)
            case DeleteRange() | EtcdDelete():
                limit = self._work_limit // MIN_RANGE_DELETE_COST
                if isinstance(operation, DeleteRange) and operation.limit:
                    limit = min(limit, operation.limit * repeat_count)
                found_count = yield from self._search_range(operation.start, operation.end, limit + 1)
                self._extra_reach += int(min(limit, found_count))
            case Claim():
                yield from self._search_claim(operation, repeat_count)
            case KeepAlive():
                self._note_if_overdue(operation.lease)
            case RevokeLease():
                self._note_if_overdue(operation.lease)
                self._extra_reach += self._store.count_leased_keys(operation.lease)
            case ExpireKeys():
                for lease_id in operation.leases:
                    self._note_if_overdue(lease_id)
            # It deletes overdue keys like any others.
            case commands.ErasePrefix():
                pass
            # These read no current key.
            case EtcdRange() | commands.Compact() | commands.TrimHistory() | commands.PurgeKeyHistory():
                pass
            case (
                commands.Tick() | commands.CountOutage() | commands.SetWallOffset() | commands.CustomCommand()
            ):
                pass
            case commands.RaiseFeatureLevel() | etcd.EtcdStart() | etcd.EtcdAlarm() | etcd.EtcdLogin():
                pass
            # An overdue key TTL's id isn't free yet. Imports and shard moves copy overdue keys too.
            case commands.GrantLease() | etcd.EtcdGrant() | etcd.EtcdImport() | commands.ShardingCommand():
                pass
            case _:
                assert_never(operation)

    def _search_claim(self, claim: Claim, job_count: int) -> Sliced[None]:
        def is_unclaimed_job(key: bytes) -> bool:
            if key.endswith(CLAIM_SUFFIX) or key.startswith((claim.waiter_prefix, claim.receipt_prefix)):
                return False
            marker_key = key + CLAIM_SUFFIX
            return not self._is_live(marker_key) and (claim.end is None or marker_key < claim.end)

        self._note_if_overdue(claim.lease)
        if claim.waiter:
            self._is_live(claim.waiter_prefix + claim.waiter)
        if not claim.lease:
            yield from self._search_range(claim.waiter_prefix, prefix_end(claim.waiter_prefix), job_count)
        yield from self._search_range(claim.start, claim.end, job_count, counts=is_unclaimed_job)
        self._extra_reach += job_count

    def _search_range(
        self,
        start: bytes,
        end: bytes | None,
        limit: float,
        *,
        reverse: bool = False,
        counts: Callable[[bytes], bool] | None = None,
    ) -> Sliced[int]:
        """Visit a range until ``limit`` live keys have been counted, and return their number."""
        limit += self._extra_reach
        # A command may delete as many keys as the sweep does, and one more for each live key that it has
        # passed. Otherwise, it would pass a long run of live keys again and again for little progress.
        allowance = max(1, expiry_budget_steps(self._work_limit) // KEY_TTL_EXPIRY_COST)
        found_count = 0
        for row_count, (key, row) in enumerate(self._store.iter_rows(start, end, reverse=reverse), 1):
            if self._note_if_overdue(unpack_lease_id(row)):
                self._overdue_row_count += 1
                if self._overdue_row_count > allowance + self._live_row_count:
                    raise _SearchAbandoned
            else:
                self._live_row_count += 1
                found_count += counts is None or counts(key)
                if found_count >= limit:
                    break
                if self._live_row_count > self._work_limit:
                    raise _SearchAbandoned
            if row_count % self._store.rows_per_slice == 0:
                yield
        return found_count

    def _is_live(self, key: bytes) -> bool:
        """Return whether ``key`` exists and isn't overdue. If it is overdue, note its lease."""
        row = self._store.get_row(key)
        return row is not None and not self._note_if_overdue(unpack_lease_id(row))

    def _note_if_overdue(self, lease_id: int) -> bool:
        if lease_id and self._state.is_overdue(lease_id):
            self._lease_ids[lease_id] = None
            return True
        return False
