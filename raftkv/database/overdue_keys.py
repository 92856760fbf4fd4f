"""Keeps reads from finding overdue keys while the sweep is behind (``state_machine/engine/overdue.py``).

A read can't just hide such a key: its result must be that of a revision, which watches and later pages of a
listing rely on. So it has the key deleted through the log. No clock is read: a key is overdue by the cluster
time of the last applied entry.
"""

import asyncio
from collections.abc import Iterable
from itertools import islice

from raftkv.database.large_requests import yield_to_event_loop
from raftkv.database.node_interface import NodeInterface
from raftkv.errors import Outcome, RaftkvError, TimedOut
from raftkv.state_machine.commands.base import KeySpan
from raftkv.state_machine.commands.commands import MAX_EXPIRED_KEYS, Command, ExpireKeys, encode
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.overdue import OverdueKeySearch
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.store.row import unpack_lease_id
from raftkv.state_machine.store.slices import run_to_completion

_ROWS_PER_STEP = 2_000
_FAILURE_DETAIL = "the read failed, because keys whose TTL has ended are still being deleted. Try again"


def meets_overdue_key(machine: KvMachine, read: Command) -> bool:
    """Return whether a bounded read may find an overdue key now. This searches only as far as it reads."""
    if not machine.may_have_overdue_keys:
        return False
    lease_ids, is_complete = run_to_completion(
        OverdueKeySearch(machine, machine.work_limit).find_leases(read)
    )
    return bool(lease_ids) or not is_complete


async def expire_overdue_keys(
    node: NodeInterface, state: MachineState, spans: Iterable[KeySpan], deadline: float
) -> None:
    """Delete the keys in ``spans`` that are overdue now. Raises the errors of ``NodeInterface.propose``."""
    # An ordered set.
    lease_ids: dict[int, None] = {}
    step_row_count = 0
    for first_key, end in dict.fromkeys((span.start, span.end) for span in spans):
        start = first_key
        while state.may_have_overdue_keys:
            rows = list(islice(state.store.iter_rows(start, end), MAX_EXPIRED_KEYS - len(lease_ids)))
            leases = filter(None, [unpack_lease_id(row) for _, row in rows])
            lease_ids.update(dict.fromkeys(filter(state.is_overdue, leases)))
            if not rows:
                break
            start = rows[-1][0] + b"\0"
            step_row_count += len(rows)
            if len(lease_ids) > MAX_EXPIRED_KEYS // 2:
                await _expire(node, list(lease_ids), deadline)
                lease_ids.clear()
            elif step_row_count >= _ROWS_PER_STEP:
                step_row_count = 0
                await yield_to_event_loop()
                if asyncio.get_running_loop().time() >= deadline:
                    raise TimedOut(_FAILURE_DETAIL, retry_after_ms=250)
    if lease_ids:
        await _expire(node, list(lease_ids), deadline)


async def _expire(node: NodeInterface, lease_ids: list[int], deadline: float) -> None:
    try:
        await node.propose(encode(ExpireKeys(lease_ids)), deadline)
    except RaftkvError as error:
        # The client has only asked for a read, so the errors of a write would mislead it.
        raise type(error)(_FAILURE_DETAIL, outcome=Outcome.NOT_APPLIED, retry_after_ms=250) from error
