"""The election timer, as in the Raft paper (section 5.2): a timeout of random length.

Raft's safety doesn't depend on timing (section 5.6). So ``election.py`` has the rules, and asks the timer
whenever it is free to choose. A timer only gives advice: it changes no term, vote, role or log, and sends
nothing. ``raftkv serve`` uses the subclass in ``leadership/fast_timer.py``, which elects a leader sooner.
"""

from enum import Enum, auto

from raftkv.consensus.core import RaftState
from raftkv.consensus.types import NodeId


class RestartReason(Enum):
    """Why the timer is restarted."""

    HEARD_FROM_LEADER = auto()
    GRANTED_VOTE = auto()
    SAW_NEW_TERM = auto()
    STEPPED_DOWN = auto()
    SENT_PRE_VOTES = auto()
    BECAME_CANDIDATE = auto()
    SENT_VOTE_REQUESTS = auto()
    BECAME_LEADER = auto()
    # The node is no voter, or is repairing its log.
    CANNOT_CAMPAIGN = auto()
    # Only in Zab: the node has changed its vote, or has decided on one.
    ZAB_ROUND_ADVANCED = auto()


class TimeoutAdvice(Enum):
    """What a node should do about an expired timer."""

    CAMPAIGN = auto()
    # Keep the current role.
    WAIT = auto()
    # Become a follower without a leader, so that another node can win.
    YIELD = auto()
    # Remain a candidate, and repeat the unanswered vote requests.
    RESEND = auto()


class ElectionTimer:
    """Decides when a node campaigns. This class ignores every hint, as the paper's timer does."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        is_only_voter = state.membership.all_voters == (state.node_id,)
        # When the timer expires, on the caller's monotonic clock.
        self.due_at_ms = state.now_ms if is_only_voter else self._draw_deadline()

    def restart(self, reason: RestartReason) -> None:
        """Start a new timeout."""
        self.due_at_ms = self._draw_deadline()

    def _draw_deadline(self) -> float:
        """Return the end of a new election timeout, which is randomized to make split votes unlikely."""
        state = self._state
        timing = state.timing
        return state.now_ms + state.uniform(timing.election_timeout_min_ms, timing.election_timeout_max_ms)

    def advise(self) -> TimeoutAdvice:
        """Say what to do, now that the timer has expired. Any advice but ``CAMPAIGN`` postpones the timer."""
        return TimeoutAdvice.CAMPAIGN

    def should_yield(self) -> bool:
        """Return whether this node currently lets the others campaign first."""
        return False

    def should_support(self, candidate: NodeId) -> bool:
        """Return whether this is a good moment for the election that ``candidate`` wants to start."""
        return True

    def give_head_start(self) -> bool:
        """After a won PreVote, return whether to wait until ``due_at_ms`` for another node's election."""
        return False

    def on_pre_vote_granted(self, candidate: NodeId) -> None:
        """Take note that this node supports another's campaign."""

    def on_stale_candidate(self, candidate: NodeId) -> None:
        """Take note that a node campaigns in vain, because its log is behind ours."""

    def on_peer_lost(self, peer: NodeId | None) -> None:
        """Take note of a broken connection to the leader or the awaited candidate. None: there is neither."""
