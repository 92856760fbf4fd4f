"""Admission control for keys with a TTL, each of which has an implicit lease.

Only the quota limits these leases. It is checked before a command is proposed, so in-flight writes on other
nodes may exceed it a little.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.database.types import Quota
from raftkv.state_machine.commands.commands import BatchCommand, RequestCommand
from raftkv.state_machine.commands.feature_levels import COUNTER_TTL_LEVEL
from raftkv.state_machine.commands.operations import BoundedIncrement, Put, Touch, Txn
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
        match command:
            case Put():
                # Keys below ``FIRST_CLIENT_KEY`` are internal, such as lock entries.
                if command.ttl_ms and command.key >= FIRST_CLIENT_KEY and not self._has_ttl(command.key):
                    return 1
                return 0
            case BoundedIncrement() if command.ttl_ms:
                row = self._machine.store.get_row(command.key)
                gives_ttl_to_permanent_key = self._machine.feature_level >= COUNTER_TTL_LEVEL
                return int(row is None or (gives_ttl_to_permanent_key and not unpack_lease_id(row)))
            case Touch() if command.ttl_ms:
                row = self._machine.store.get_row(command.key)
                return int(row is not None and not unpack_lease_id(row))
            case Txn():
                return max(
                    sum(map(self.count_new_ttl_leases, command.then)),
                    sum(map(self.count_new_ttl_leases, command.otherwise)),
                )
            case BatchCommand():
                return sum(map(self.count_new_ttl_leases, command.commands))
            case _:
                return 0

    def _has_ttl(self, key: bytes) -> bool:
        row = self._machine.store.get_row(key)
        lease = None if row is None else self._machine.leases.get(unpack_lease_id(row))
        return lease is not None and lease.is_implicit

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
