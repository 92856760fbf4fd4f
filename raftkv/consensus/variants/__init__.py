"""Paxos and Zab. They replace Raft's election, and share its log, replication, reads and membership."""

from raftkv.consensus.election import RaftElection
from raftkv.consensus.variants.paxos import PaxosElection
from raftkv.consensus.variants.paxos_voter import PaxosAwareElection
from raftkv.consensus.variants.zab import ZabElection

ELECTIONS: dict[str, type[RaftElection]] = {
    "raft": PaxosAwareElection,
    "paxos": PaxosElection,
    "zab": ZabElection,
}
"""The election for each value of ``--consensus``."""
