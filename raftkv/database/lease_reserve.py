"""Keeps some leases free for locks, services and workers. Each key with a TTL takes a lease, too.

A node checks this before it proposes a command. So the state machine's results are the same as in 0.1.0, and
writes that are in progress on other nodes may reach into the reserve.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.errors import TooManyLeases
from raftkv.state_machine.commands.commands import Batch, UserCommand
from raftkv.state_machine.commands.operations import Put, Txn
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.fair_share import NO_USER
from raftkv.state_machine.store.lease import MAX_LEASES
from raftkv.state_machine.store.row import FIRST_KEY, unpack_lease_id

RESERVED_LEASES = 20_000


class LeaseReserve:
    """Admits the keys with a TTL that are written through one node."""

    def __init__(self, machine: KvMachine) -> None:
        self._machine = machine

        # The writes in progress will add this many leases.
        self._pending_leases = 0

    def count_new_leases(self, command: UserCommand) -> int:
        """Returns how many more of the clients' keys may have a TTL after ``command``."""
        match command:
            case Put():
                return int(
                    bool(command.ttl_ms) and command.key >= FIRST_KEY and not self._has_ttl(command.key)
                )
            case Txn():
                return max(
                    sum(map(self.count_new_leases, command.then)),
                    sum(map(self.count_new_leases, command.otherwise)),
                )
            case Batch():
                return sum(map(self.count_new_leases, command.commands))
            case _:
                return 0

    def _has_ttl(self, key: bytes) -> bool:
        row = self._machine.store.get_row(key)
        lease = None if row is None else self._machine.leases.get(unpack_lease_id(row))
        return lease is not None and lease.is_implicit

    def can_admit(self, added: int, user: str) -> bool:
        """Whether so many new leases leave the reserve free, and a part of the user's own share."""
        shares = self._machine.leases.shares
        more = self._pending_leases + added - 1

        # Each lease of a user adds to what it has, and takes from what is free.
        return shares.has_capacity(user, MAX_LEASES - RESERVED_LEASES - more * (1 if user == NO_USER else 2))

    def make_limit_error(self, user: str) -> TooManyLeases:
        whose = "the leases" if user == NO_USER else f"the leases that user {user} may have"
        return TooManyLeases(
            f"each key with a TTL needs a lease, and the rest of {whose} is reserved for locks and workers. "
            "Let many keys share one lease, give them shorter TTLs, or delete some",
            extra={"reserved_leases": RESERVED_LEASES},
        )

    @contextmanager
    def track_pending(self, added: int) -> Iterator[None]:
        """Within the block, so many new leases count as if they existed."""
        self._pending_leases += added
        try:
            yield
        finally:
            self._pending_leases -= added
