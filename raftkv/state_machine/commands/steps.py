"""The steps by which groups form a sharded store, and move shards (``state_machine/engine/shards.py``).

``commands.FromHome`` wraps them, and names the incarnation of the home cluster that sends them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from raftkv.state_machine.commands.base import CommandStruct
from raftkv.state_machine.store.lease import MAX_CHOSEN_ID, MAX_NATIVE_ID, MAX_TTL_MS
from raftkv.state_machine.store.ring import SHARDS

# One ``Sweep`` removes at most this many keys or leases.
MAX_SWEEP_ITEMS = 1_000

_LeaseId = Annotated[int, Meta(ge=0, le=MAX_NATIVE_ID)]
_TtlMs = Annotated[int, Meta(gt=0, le=MAX_TTL_MS)]
_TimeMs = Annotated[int, Meta(ge=0, le=1 << 48)]  # 9,000 years
# Larger revisions couldn't be stored, and then no node could start again.
_Revision = Annotated[int, Meta(ge=0, le=1 << 62)]
# An unused revision also becomes the next lease id, so it has the limit of lease ids.
_UnusedRevision = Annotated[int, Meta(ge=0, le=MAX_CHOSEN_ID)]

MovedRow = tuple[bytes, bytes | None]
"""A key and its row. The row is None if the key was deleted."""
MovedLease = tuple[_LeaseId, _TtlMs, _TimeMs, bool | tuple[bool, str]]
"""A lease's id, its TTL, when it expires by the source's time, and ``Lease.origin``."""
MovedResult = tuple[str, _TimeMs, bytes, bytes]
"""An idempotency key, its age, and the fingerprint and result of its ``StoredResult``."""
MovedClient = tuple[str, int, int, bytes]
"""A client's stored results, as returned by ``pack_client`` in ``state_machine/idempotency/numbered_keys.py``."""


# -- what a group is in its store: see ``state_machine/engine/sharding/group_membership.py`` --------------------------------


class Begin(CommandStruct, frozen=True, tag=1):
    """This cluster is the home cluster. It owns all shards, and keeps the table."""

    group: str
    urls: Sequence[str]


class Join(CommandStruct, frozen=True, tag=2):
    """Become a group that owns no shard. Only a cluster without keys can."""

    group: str
    store_id: str
    group_id: str
    first_lease: _LeaseId
    revision: _UnusedRevision


class Confirm(CommandStruct, frozen=True, tag=11):
    """Make this group a member of its store.

    For each shard, ``epochs`` has its epoch, and ``stages`` its ``ShardStage`` as a byte.
    """

    changed_at: int
    epochs: Annotated[Sequence[int], Meta(min_length=SHARDS, max_length=SHARDS)]
    stages: Annotated[bytes, Meta(min_length=SHARDS, max_length=SHARDS)]


class Follow(CommandStruct, frozen=True, tag=12):
    """Obey the sender instead of the home cluster ``former``, which is "" after a restore."""

    store_id: str
    former: str
    revision: _UnusedRevision


class Leave(CommandStruct, frozen=True, tag=13):
    """Record that this group was removed from its store."""

    changed_at: int


class Fence(CommandStruct, frozen=True, tag=14):
    """Another incarnation has replaced this one. Any cluster may say so."""


class TakeOver(CommandStruct, frozen=True, tag=15):
    """This cluster is the home cluster, restored from a backup that is older than the shards."""

    table: bytes


GroupStep = Begin | Join | Confirm | Follow | Leave | Fence | TakeOver


# -- moves: see ``state_machine/engine/sharding/moves.py`` -------------------------------------------------------------


class OfMove(CommandStruct, frozen=True):
    """A step of the move ``epoch`` of ``shard``."""

    shard: Annotated[int, Meta(ge=0, lt=SHARDS)]
    epoch: Annotated[int, Meta(gt=0)]


class Prepare(OfMove, frozen=True, tag=3):
    """In the target: expect a copy of the shard."""


class Import(OfMove, frozen=True, tag=4):
    """In the target: store the piece ``number`` (``moves.chunk_number``), read at the source's ``revision``.

    In the first piece after all rows, ``rows`` is None. Leases without keys come only from then on.
    """

    number: _Revision
    revision: _Revision
    rows: Sequence[MovedRow] | None
    leases: Sequence[MovedLease] = ()
    results: Sequence[MovedResult] = ()
    clients: Sequence[MovedClient] = ()

    @property
    def added_bytes(self) -> int:
        """The size of the keys and rows that it stores."""
        return sum(len(key) + len(row) for key, row in self.rows or () if row is not None)


class Freeze(OfMove, frozen=True, tag=5):
    """In the source: stop serving the shard."""


class Activate(OfMove, frozen=True, tag=6):
    """In the target: serve the shard, if ``pieces`` is the number of the last piece that was imported.

    The other fields have the source's values.
    """

    pieces: int
    frozen_at: _Revision
    frozen_ms: _TimeMs
    next_lease: _LeaseId


class Refuse(OfMove, frozen=True, tag=7):
    """In the target: never serve the shard in this move."""


class Thaw(OfMove, frozen=True, tag=8):
    """In the source: serve the shard again, because the target has refused."""


class Drop(OfMove, frozen=True, tag=9):
    """In the source: give up the shard, because the target serves it."""


class Sweep(OfMove, frozen=True, tag=10):
    """Delete leftover rows of the shard. Empty ``keys`` mean that no rows are left: delete its leases."""

    keys: Annotated[Sequence[bytes], Meta(max_length=MAX_SWEEP_ITEMS)] = ()


MoveStep = Prepare | Import | Freeze | Activate | Refuse | Thaw | Drop | Sweep
ShardingStep = GroupStep | MoveStep
