"""The state of servers and snapshot transfers in the consensus harness."""

from dataclasses import dataclass, field

from raftkv.consensus import ConsensusNode, Envelope
from raftkv.consensus.ready import MembershipReplyWithTerm, ReadGrant
from raftkv.consensus.types import NO_MEMBERS, Entry, Membership, NodeId
from tests.support.consensus.disk import FakeDisk


@dataclass(frozen=True)
class SnapshotTransfer:
    """A snapshot transfer in progress."""

    envelope: Envelope  # delivered to the receiver when the transfer completes
    covered: list[Entry]


@dataclass
class ConsensusServer:
    """One server. Its disk survives a crash; its node and applied entries don't."""

    node_id: NodeId
    disk: FakeDisk
    node: ConsensusNode | None = None
    applied: list[Entry] = field(default_factory=list)
    grants: list[ReadGrant] = field(default_factory=list)
    membership: Membership = NO_MEMBERS  # from its snapshot, or the bootstrap membership
    replies: list[MembershipReplyWithTerm] = field(default_factory=list)  # to membership changes
