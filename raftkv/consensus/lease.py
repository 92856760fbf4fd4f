"""The leader's lease (thesis 6.4.1): a time in which no other leader can be elected, so that reads need no
round of heartbeats.

How it works. If ``timing.lease_ms`` is set, a follower that answers a round of heartbeats also grants the
leader a lease (``LeaseGrant``): for that time, by its own clock, it neither votes nor stands for election.
The leader holds the lease while grants of a majority are valid; in a joint membership, of a majority of each
half. It counts each grant from when it began to *send* that round, which was before the follower received it,
and counts only ``(1 - d) / (1 + d)`` of the time. d is ``max_clock_drift``: the leader's clock may run as
slow as 1 - d while the follower's runs as fast as 1 + d.

Why this is safe. A leader of a later term needs the votes of a majority, which includes a voter that granted
the lease. (With a membership that has no common majority with ours, no node can win whose log lacks what we
committed, and that includes our membership.) That voter votes only when its grant has expired, and then our
lease has expired, too. So within the lease, everything that any client knows to be committed is committed
here, once an entry of our own term is. The clock is read after the read request arrived, so it doesn't matter
how late the answer leaves.

What could end a grant too early, and why it doesn't:

- *The connection breaks*, and the voter starts a fast election: the grant is independent of role, connections
  and terms (``RaftState.vote_lease_expires_ms``). This is the cost of leases: without them, a leader whose
  connections break is replaced within milliseconds; with them, ``lease_ms`` later.
- *The voter restarts* and has forgotten its grant: a node behaves for ``lease_ms`` after its start as if it
  had granted a lease. NB: this uses its current setting. Before you restart a node with a shorter lease, let
  the longer one expire.
- *The leader itself asks for an election*: voters answer the target of a transfer (``TimeoutNow``) in spite
  of their grants. So a leader that has sent a ``TimeoutNow`` has no lease any more in its term, because the
  message may arrive at any time. The target can win only the next term, and the leader of that term has its
  voters' grants.
- *A higher term*: a voter with a valid grant ignores vote requests. Other messages may bring it to a higher
  term, but the grant stays valid.
- *Forced recovery* makes a new cluster from the data of one node. The other nodes must have been stopped for
  good before that.

Bounded clock drift is the only assumption about clocks, and only these reads depend on it. A machine that is
suspended, or a virtual machine whose clock stops while it doesn't run, has unbounded drift.
"""

from __future__ import annotations

from raftkv.consensus.core import RaftState
from raftkv.consensus.messages import LeaseGrant
from raftkv.consensus.progress import Progress
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import NodeId, RaftTiming


def grant_vote_lease(core: RaftState, leader: NodeId, number: int) -> None:
    """On a follower, grant ``leader`` a lease with the reply to its round ``number``, if leases are on."""
    lease_ms = core.timing.lease_ms
    if lease_ms:
        core.vote_lease_expires_ms = max(core.vote_lease_expires_ms, core.now_ms + lease_ms)
        core.send(leader, LeaseGrant(number, int(lease_ms)))


def on_lease_grant(core: RaftState, leader: Leader, progress: Progress, grant: LeaseGrant) -> None:
    """On the leader, record a follower's grant. The grant counts only if its round isn't confirmed yet,
    because the start of a confirmed round is no longer known.
    """
    for number, began_ms in leader.unconfirmed_rounds:
        if number == grant.round:
            until_ms = lease_start_ms(began_ms, core.now_ms) + safe_lease_ms(grant.lease_ms, core.timing)
            progress.vote_lease_expires_ms = max(progress.vote_lease_expires_ms, until_ms)


def lease_start_ms(began_ms: float, came_ms: float) -> float:
    """Return when a grant starts, by the leader's clock. NB: this is when its round began. The grant may
    arrive long after the follower made it.
    """
    return began_ms


def safe_lease_ms(lease_ms: float, timing: RaftTiming) -> float:
    """Return the time on our clock that surely passes before ``lease_ms`` have passed on any other clock."""
    return lease_ms * (1 - timing.max_clock_drift) / (1 + timing.max_clock_drift)
