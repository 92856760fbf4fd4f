"""``Ready``: the output of one turn of a ``ConsensusNode``, listing the I/O that the caller must perform."""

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
    StorageWriteId,
    Term,
)


class ReadGrant(Struct, frozen=True):
    """Permission to serve the reads of request ``read_id`` once ``index`` is applied locally (thesis 6.4)."""

    read_id: int
    index: Index


@dataclass(frozen=True, slots=True)
class MembershipReplyWithTerm:
    """The reply to ``ConsensusNode.change_members``, from a leader of ``term``."""

    term: Term
    reply: ChangeMembersReply


# The placeholder for ``Ready.write_id`` if there is no write.
_NO_WRITE_ID = StorageWriteId(Term(0), Index(0), 0)


# A ``Struct`` is several times as fast to create as a dataclass.
class Ready(Struct):
    """The output of a turn. Fields for which the turn produced nothing are empty.

    The caller must do the following:

    1. Send ``messages`` immediately.
    2. Make ``write`` durable. Writes must complete in order.
    3. Send ``messages_after_persist`` only once this Ready's write *and every earlier write* are durable. If
       no write is outstanding, send them immediately.
    4. If there was a write, then call ``ConsensusNode.on_persisted(write_id)``, which returns whether another
       turn is needed.
    5. If ``installed_snapshot`` is set, replace the state machine with that snapshot, which covers all
       earlier entries.
    6. Apply ``committed`` in log order. There is no need to wait for the local disk, because these entries
       are durable on a majority.
    7. Serve the reads of each of ``read_grants`` once its index is applied.
    8. Send each of ``snapshot_targets`` a snapshot that covers at least the compacted entries, and call
       ``ConsensusNode.on_snapshot_send_done`` when the transfer ends.
    9. If ``membership`` is set, the membership has changed, so connect to its members. The change may be
       reverted later if its entry is truncated.
    """

    messages: tuple[Envelope, ...] = ()
    write: StorageWrite | None = None

    # Messages that vouch for durable state, such as votes and acknowledgements of entries.
    messages_after_persist: tuple[Envelope, ...] = ()

    # Identifies ``write``, including how far the log is durable once it completes.
    write_id: StorageWriteId = _NO_WRITE_ID

    committed: tuple[Entry, ...] = ()
    read_grants: tuple[ReadGrant, ...] = ()
    installed_snapshot: SnapshotMeta | None = None
    snapshot_targets: tuple[NodeId, ...] = ()
    membership: Membership | None = None

    # The first and last index of each run of uncommitted entries that conflicting entries have replaced. Only
    # for reporting. An installed snapshot adds nothing, because it doesn't say which entries it includes.
    discarded_ranges: tuple[tuple[Index, Index], ...] = ()

    # The leader's replies to ``ConsensusNode.change_members`` requests.
    change_replies: tuple[MembershipReplyWithTerm, ...] = ()

    # A remote leader's rejections of ``ConsensusNode.transfer_leadership`` requests.
    transfer_rejections: tuple[TransferRejected, ...] = ()
