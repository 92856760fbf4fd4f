"""The complete state of the state machine: the content of its snapshots."""

from __future__ import annotations

from raftkv.state_machine.commands.commands import AppliedBatches
from raftkv.state_machine.commands.features import OLDEST_LEVEL
from raftkv.state_machine.engine.etcd_state import EtcdState
from raftkv.state_machine.engine.shards import GroupShardState
from raftkv.state_machine.engine.timeline import Timeline
from raftkv.state_machine.idempotency.keys import IdempotencyTable
from raftkv.state_machine.idempotency.numbered_keys import NumberedKeyTable, parse_numbered_key
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.fair_share import NO_USER
from raftkv.state_machine.store.lease import Lease, LeaseTable
from raftkv.state_machine.store.store import Store


class MachineState:
    """All tables of the state machine. A new state is empty, and has the oldest feature level."""

    def __init__(self) -> None:
        self.store = Store()
        self.leases = LeaseTable()
        self.idempotency_keys = IdempotencyTable()
        self.numbered_keys = NumberedKeyTable()
        self.sessions = AppliedBatches()
        # This is a decoded view of a row of the store. It is None if the store isn't sharded.
        self.shards: GroupShardState | None = None
        self.etcd = EtcdState()
        self.timeline = Timeline()
        self.feature_level = OLDEST_LEVEL
        # The cluster time of the last batch.
        self.time_ms = 0
        # The user of the command that is being executed. It isn't in snapshots.
        self.user = NO_USER

    def has_stored_result(self, user: str, key: str) -> bool:
        """Whether a command with this idempotency key was applied, and its result is still stored."""
        return self.get_stored_result(user, key) is not None

    def get_stored_result(self, user: str, key: str) -> StoredResult | None:
        """Return the result stored for a user's idempotency key, or None. It may have expired."""
        if (by_client := parse_numbered_key(key)) is None:
            return self.idempotency_keys.get(self.idempotency_keys.scope_key(user, key))
        return self.numbered_keys.get(self.numbered_keys.scope_key(user, by_client))

    def is_lease_visible(self, lease: int, known: Lease) -> bool:
        """Whether readers see a lease.

        A lease that was created for one key appears and disappears with that key, even if their command has
        many slices.
        """
        return not known.is_implicit or lease in self.store.leased_keys.counts

    @property
    def next_expiry_ms(self) -> float:
        """The cluster time at which the next lease may expire. Without writes, a ``Tick`` is needed then."""
        return self.leases.next_expiry_ms

    @property
    def checksum(self) -> int:
        """A checksum of all changes: equal for equal revisions on all nodes."""
        return self.store.history.checksum
