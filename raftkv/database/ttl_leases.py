"""Admission control for keys with a TTL, each of which has an implicit lease.

Only the quota limits these leases. It is checked before a command is proposed, so in-flight writes on other
nodes may exceed it a little.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.database.types import Quota
from raftkv.state_machine.commands.commands import RequestCommand
from raftkv.state_machine.commands.nesting import LeafCommand, sum_leaves
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, unpack_lease_id


class TtlLeaseCounter:
    """Admission control for the keys with a TTL that are written through this node."""

    def __init__(self, machine: KvMachine, quota: Quota) -> None:
        self._machine = machine
        self._quota = quota

        # The number of leases that in-flight writes will add.
        self._pending_lease_count = 0

    def count_new_ttl_leases(self, command: RequestCommand) -> int:
        """Return the maximum number of client keys that gain a TTL, and thus a lease, from ``command``."""
        return sum_leaves(command, self._gains_ttl)

    def _gains_ttl(self, operation: LeafCommand) -> bool:
        if type(operation) is Put and not operation.ttl_ms:  # Fast path.
            return False
        footprint = operation.footprint
        # Keys below ``FIRST_CLIENT_KEY`` are internal, such as lock entries.
        if not footprint.sets_ttl or footprint.key < FIRST_CLIENT_KEY:
            return False
        if (row := self._machine.store.get_row(footprint.key)) is None:
            return footprint.value is not None
        lease = self._machine.leases.get(unpack_lease_id(row))
        return lease is None or (footprint.frees_value and not lease.is_implicit)

    def estimate_quota_bytes(self, new_lease_count: int) -> int:
        """Return how much of the quota the new leases will use, together with those of in-flight writes."""
        current_count = self._machine.leases.key_ttl_count
        future_count = current_count + self._pending_lease_count + new_lease_count
        return self._quota.key_ttl_bytes(future_count) - self._quota.key_ttl_bytes(current_count)

    @contextmanager
    def track_pending_leases(self, new_lease_count: int) -> Iterator[None]:
        """Count the new leases as in use for the duration of the ``with`` block."""
        self._pending_lease_count += new_lease_count
        try:
            yield
        finally:
            self._pending_lease_count -= new_lease_count
