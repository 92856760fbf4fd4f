"""The output of the core after each turn. The caller does all the I/O."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec import Struct

from raftkv.consensus.messages import ChangeMembersReply, Envelope, TransferRejected
from raftkv.consensus.types import (
    Entry,
    Index,
    Membership,
    NodeId,
    SnapshotMeta,
    StorageWrite,
    Term,
    WriteMark,
)


class ReadGrant(Struct, frozen=True):
    """Permission to answer the reads registered as ``read_id`` once ``index`` is applied here
    (thesis 6.4).
    """

    read_id: int
    index: Index


@dataclass(frozen=True, slots=True)
class MembershipChangeReply:
    """The reply to ``ConsensusNode.change_members``, from a leader of ``term``."""

    term: Term
    reply: ChangeMembersReply


_NO_MARK = WriteMark(Term(0), Index(0), 0)


# A ``Struct`` is several times as fast to create as a dataclass.
class Ready(Struct):
    """The output of a turn. It begins empty, and the node sets only what the turn has produced.

    The caller must do the following:

    1. Send ``messages`` at once.
    2. Make ``write`` durable. Writes complete in order.
    3. Send ``promises`` only when this Ready's write *and every write before it* is durable. If there is
       none, send them at once.
    4. Then call ``ConsensusNode.on_persisted(mark)``, if there was a write. It returns whether to end a turn.
    5. If ``installed_snapshot`` is set, replace the state machine by that snapshot, which includes all earlier
       entries.
    6. Apply ``committed`` in log order. This needn't wait for this node's disk, because a majority has them.
    7. Answer each of ``reads`` once its index is applied.
    8. Send each of ``snapshot_targets`` a snapshot that reaches at least the beginning of our log, and call
       ``ConsensusNode.on_snapshot_send_done`` when that is over.
    9. If ``membership`` isn't None, it has changed: connect to its members. NB: it may change back, if its
       entry is truncated.
    """

    messages: tuple[Envelope, ...] = ()
    write: StorageWrite | None = None
    promises: tuple[Envelope, ...] = ()

    # Identifies ``write``, and says how far the log is durable after it.
    mark: WriteMark = _NO_MARK

    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadGrant, ...] = ()
    installed_snapshot: SnapshotMeta | None = None
    snapshot_targets: tuple[NodeId, ...] = ()
    membership: Membership | None = None
    change_replies: tuple[MembershipChangeReply, ...] = ()

    # The leader's rejections of requests that were made with ``ConsensusNode.transfer_leadership``.
    transfer_rejections: tuple[TransferRejected, ...] = ()
