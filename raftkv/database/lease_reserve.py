"""Admission control for keys with a TTL, each of which has an implicit lease.

From ``KEY_TTL_LEVEL``, only the quota limits these leases. Before, they count towards ``MAX_LEASES``, except
for a reserve for locks, services and workers, which keys with a TTL may not use.

Both are checked before a command is proposed, so in-flight writes on other nodes may exceed them a little.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.database.types import Quota
from raftkv.errors import TooManyLeases
from raftkv.state_machine.commands.commands import BatchCommand, RequestCommand
from raftkv.state_machine.commands.feature_levels import COUNTER_TTL_LEVEL, KEY_TTL_LEVEL
from raftkv.state_machine.commands.operations import BoundedIncrement, Put, Touch, Txn
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.fair_share import NO_USER
from raftkv.state_machine.store.lease import MAX_LEASES
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY, unpack_lease_id

RESERVED_LEASES = 20_000


class TtlLeaseLimiter:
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
                # Keys below ``FIRST_CLIENT_KEY`` are internal, such as lock entries, and may use the reserve.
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
        if not new_lease_count or self._machine.feature_level < KEY_TTL_LEVEL:
            return 0
        current_count = self._machine.leases.key_ttl_count
        future_count = current_count + self._pending_lease_count + new_lease_count
        return self._quota.key_ttl_bytes(future_count) - self._quota.key_ttl_bytes(current_count)

    def can_admit(self, new_lease_count: int, user: str) -> bool:
        """Return whether the new leases fit outside the reserve, and within the user's fair share."""
        if self._machine.feature_level >= KEY_TTL_LEVEL:
            return True
        shares = self._machine.leases.count_by_user
        # ``has_capacity`` checks for only one more lease. Ask it about the last new lease, and deduct the
        # leases that precede it from the capacity.
        preceding_lease_count = self._pending_lease_count + new_lease_count - 1

        # The fair-share rule admits a lease while the user holds fewer leases than are free. Each preceding
        # lease raises the first number and lowers the second, so it counts twice. This rule doesn't apply to
        # ``NO_USER``.
        weight = 1 if user == NO_USER else 2
        return shares.has_capacity(user, MAX_LEASES - RESERVED_LEASES - preceding_lease_count * weight)

    def make_limit_error(self, user: str) -> TooManyLeases:
        lease_pool = "the leases" if user == NO_USER else f"the leases that user {user} may have"
        return TooManyLeases(
            f"each key with a TTL needs a lease, and the rest of {lease_pool} is reserved for locks and "
            "workers. Upgrade all members, which lifts this limit, or delete some keys with a TTL",
            extra={"reserved_leases": RESERVED_LEASES},
        )

    @contextmanager
    def track_pending_leases(self, new_lease_count: int) -> Iterator[None]:
        """Count the new leases as in use for the duration of the ``with`` block."""
        self._pending_lease_count += new_lease_count
        try:
            yield
        finally:
            self._pending_lease_count -= new_lease_count
