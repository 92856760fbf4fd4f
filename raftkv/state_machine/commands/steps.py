"""Sharding steps: the commands that add groups to a sharded store, and move shards between groups.

Each *group* is a Raft cluster that serves some of the shards. The first group, the *home cluster*, has the
table of shard owners and sends the steps. Restoring a group from a backup creates a new *incarnation* of it,
with a new cluster id. Each step is wrapped in ``commands.ShardingCommand``, which identifies the incarnation
of the home cluster that sent it.

A move copies a shard from a *source* group to a *target* group: ``PrepareShard``, ``ImportShardChunk``,
``FreezeShard``, and then either ``ActivateShard`` and ``DropShard``, or ``AbortMove`` and ``UnfreezeShard``.
Each move of a shard has a higher *epoch* than the previous move. See ``state_machine/engine/shards.py`` for
the protocol.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from raftkv.state_machine.commands.base import CommandStruct
from raftkv.state_machine.store.lease import MAX_CHOSEN_ID, MAX_NATIVE_ID, MAX_TTL_MS
from raftkv.state_machine.store.ring import SHARDS

# Maximum number of keys or leases that one ``SweepShard`` removes.
MAX_SWEEP_ITEMS = 1_000

_LeaseId = Annotated[int, Meta(ge=0, le=MAX_NATIVE_ID)]
_TtlMs = Annotated[int, Meta(gt=0, le=MAX_TTL_MS)]
_TimeMs = Annotated[int, Meta(ge=0, le=1 << 48)]  # 9,000 years
# A larger revision couldn't be stored, which would keep every node from restarting.
_Revision = Annotated[int, Meta(ge=0, le=1 << 62)]
# A revision that a group skips ahead to, past any revision that clients may remember from a replaced group.
# It also becomes the next lease id, so the limit on client-chosen lease ids applies.
_UnusedRevision = Annotated[int, Meta(ge=0, le=MAX_CHOSEN_ID)]

MovedRow = tuple[bytes, bytes | None]
"""A key and its row (its packed value and metadata). The row is None if the key was deleted."""
MovedLease = tuple[_LeaseId, _TtlMs, _TimeMs, bool | tuple[bool, str]]
"""A lease's id, TTL, expiry on the source's clock, and either ``is_implicit`` or ``(is_implicit, user)``."""
MovedResult = tuple[str, _TimeMs, bytes, bytes]
"""An idempotency key, its age, and the fingerprint and result of its ``StoredResult``."""
MovedClient = tuple[str, int, int, bytes]
"""A client's id, last use time, low watermark and packed results (``numbered_keys.pack_client_session``)."""


# -- group membership: see ``state_machine/engine/sharding/group_membership.py`` ---------------------------


class BeginSharding(CommandStruct, frozen=True, tag=1):
    """Make this cluster the home cluster, which stores the shard table and initially owns all shards."""

    # The home cluster's group name, and the URLs of its nodes.
    group: str
    urls: Sequence[str]


class JoinStore(CommandStruct, frozen=True, tag=2):
    """Join a sharded store as a group that owns no shards yet. The cluster must not contain any keys.

    The group serves nothing until it has applied ``ConfirmGroup``.
    """

    # The group's name.
    group: str
    store_id: str
    group_id: str
    # Lease ids from this id upward encode their shard.
    first_lease: _LeaseId
    revision: _UnusedRevision


class ConfirmGroup(CommandStruct, frozen=True, tag=11):
    """Let a group that has joined or was restored start serving, with the given state for each shard.

    ``epochs`` and ``stages`` are indexed by shard, with one ``ShardStage`` per byte. The step is rejected as
    outdated unless ``changed_at`` is the revision at which the group's ``GroupMembership`` last changed.
    """

    changed_at: int
    epochs: Annotated[Sequence[int], Meta(min_length=SHARDS, max_length=SHARDS)]
    stages: Annotated[bytes, Meta(min_length=SHARDS, max_length=SHARDS)]


class SwitchHomeCluster(CommandStruct, frozen=True, tag=12):
    """Switch this group's home cluster from ``former`` to the sender.

    ``former`` is a cluster id, or "" if this group was restored and has no home cluster yet.
    """

    store_id: str
    former: str
    revision: _UnusedRevision


class LeaveStore(CommandStruct, frozen=True, tag=13):
    """Record that this group was removed from its store.

    ``changed_at`` is a revision, and is checked as in ``ConfirmGroup``.
    """

    changed_at: int


class FenceGroup(CommandStruct, frozen=True, tag=14):
    """Mark this incarnation of the group as replaced by another. Accepted from any cluster."""


class BecomeHomeCluster(CommandStruct, frozen=True, tag=15):
    """Make this cluster the home cluster, after it was restored from a backup that predates sharding."""

    # An encoded ``ShardOwnerTable``.
    table: bytes


AnyMembershipStep = (
    BeginSharding | JoinStore | ConfirmGroup | SwitchHomeCluster | LeaveStore | FenceGroup | BecomeHomeCluster
)


# -- shard moves: see ``state_machine/engine/sharding/moves.py`` -------------------------------------------


class MoveStep(CommandStruct, frozen=True):
    """Base class for the steps of a shard move. ``shard`` and ``epoch`` together identify the move."""

    shard: Annotated[int, Meta(ge=0, lt=SHARDS)]
    epoch: Annotated[int, Meta(gt=0)]


class PrepareShard(MoveStep, frozen=True, tag=3):
    """On the target: prepare to receive a copy of the shard."""


class ImportShardChunk(MoveStep, frozen=True, tag=4):
    """On the target: store one chunk of the shard, which was read at the source's ``revision``.

    ``number`` identifies the copy of the shard, and this chunk's position in it
    (``moves.make_chunk_number``).

    One chunk has ``rows`` of None, which marks that all rows have been sent. Leases without keys are only
    sent from that chunk onward.
    """

    number: _Revision
    revision: _Revision
    rows: Sequence[MovedRow] | None
    leases: Sequence[MovedLease] = ()
    results: Sequence[MovedResult] = ()
    clients: Sequence[MovedClient] = ()

    @property
    def added_bytes(self) -> int:
        """The total size of the keys and rows that this chunk stores."""
        return sum(len(key) + len(row) for key, row in self.rows or () if row is not None)


class FreezeShard(MoveStep, frozen=True, tag=5):
    """On the source: stop serving the shard."""


class ActivateShard(MoveStep, frozen=True, tag=6):
    """On the target: start serving the shard, if all of its chunks were imported."""

    # The ``ImportShardChunk.number`` that the last imported chunk must have.
    pieces: int
    # The source's revision (``frozen_at``) and cluster time (``frozen_ms``) when it applied ``FreezeShard``.
    frozen_at: _Revision
    frozen_ms: _TimeMs
    # The source's next lease id.
    next_lease: _LeaseId


class AbortMove(MoveStep, frozen=True, tag=7):
    """On the target: abort this move, so that it can never be activated."""


class UnfreezeShard(MoveStep, frozen=True, tag=8):
    """On the source: resume serving the shard, because the target has applied ``AbortMove``."""


class DropShard(MoveStep, frozen=True, tag=9):
    """On the source: release the shard, because the target now serves it."""


class SweepShard(MoveStep, frozen=True, tag=10):
    """Delete leftover rows of the shard. Once none remain, a sweep with empty ``keys`` deletes its leases."""

    keys: Annotated[Sequence[bytes], Meta(max_length=MAX_SWEEP_ITEMS)] = ()


AnyMoveStep = (
    PrepareShard
    | ImportShardChunk
    | FreezeShard
    | ActivateShard
    | AbortMove
    | UnfreezeShard
    | DropShard
    | SweepShard
)
ShardingStep = AnyMembershipStep | AnyMoveStep
