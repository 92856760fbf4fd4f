"""Raft as a pure library: inputs in, one ``Ready`` out. It knows no asyncio, disks, sockets, clocks or
randomness.

The protocol in short
---------------------
A *cluster* of nodes keeps identical logs. Each *term* has at most one *leader*. The leader appends entries to
its log and sends them to the other nodes. An entry of the leader's term is *committed* once a majority has it
on disk. Every later leader has all committed entries, because nodes don't vote for a candidate whose log
lacks entries that they have. So every node can apply committed entries in log order.

- ``node.py``         a node: ``tick``, ``propose``, ``read`` ... ``take_ready``. Its ``step`` passes each
  message to the module that handles it.
- ``election.py``     leader election: first a PreVote that changes no terms, then the vote. ``paxos.py`` does
  the same with Paxos: voters send the candidate the entries that its log lacks.
- ``replication.py``  how the leader sends entries (it probes where the logs match, then pipelines) and when
  they are committed. ``follower.py`` is the other side. ``backlog.py``: batches that wait for room.
- ``changes.py``      membership changes by joint consensus. ``membership.py`` has the values: their encoding,
  their history in the log, and the effect of each change.
- ``transfer.py``     leadership transfer, on request and before a node stops.
- ``reads.py``        linearizable reads that don't write to the log. With a lease (``lease.py``) they don't
  need a round of heartbeats either.
- ``log.py``, ``quorum.py``, ``roles.py``, ``progress.py``   the data that the modules above work on.
- ``invariants.py``   what must always hold (Figure 3), as functions for tests and simulators.

Time and randomness are arguments. The node works in *turns*: the caller passes inputs in, takes one ``Ready``
and carries it out. It sends messages at once, sends *promises* (messages such as votes) when the disk has
what they promise, and applies committed entries.

Differences from the paper
--------------------------
- Heartbeats are a separate message, so that replies never wait for a disk, as those to an empty AppendEntries
  would.
- The leader writes to its own disk while it replicates. It counts itself when the write is done (thesis
  10.2.1).
- PreVote (9.6), CheckQuorum (6.2) and leader stickiness (4.2.3) are always on. They depend on each other.
- During a leadership transfer (3.10) the leader appends nothing. The target's vote requests say that they
  belong to a transfer, so that voters answer them although they hear from a leader.
- Voters always change by joint consensus, never by single-server changes (4.1). A new voter starts as a
  learner. The leader appends C_new when C_old,new is committed, even if it was elected in between.
- The leader keeps sending to a removed member until that member knows of its removal, for a limited time. A
  leader that is removed transfers leadership (3.10).
- *Fast election*: when the connection to the leader breaks, followers ask for PreVotes within milliseconds.
  See ``election.py``.
- An AppendEntries refusal has a hint that skips whole terms. Both sides use the same rule
  (``Log.find_conflict_by_term``).
- The leader sends a new commit index at once to followers that wait for it, and to others with the next
  message or after a short pause.
- *Leases* (6.4.1) are off by default. A follower is bound by the leases that it granted (``LeaseGrant``), not
  by the time of the last heartbeat, so that a fast election can't break a lease. See ``lease.py``.

Not included
------------
Snapshots: this package only knows their position in the log. The caller creates, stores and sends them.

In comments, "section" and "Figure" refer to the Raft paper, and "thesis" to Ongaro's dissertation. Labels
such as (L9) are rows of docs/internals/conformance.md, which names their tests.
"""

from raftkv.consensus.log import Log
from raftkv.consensus.messages import Envelope
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import InvariantViolation

__all__ = ["ConsensusNode", "Envelope", "InvariantViolation", "Log", "Ready"]
