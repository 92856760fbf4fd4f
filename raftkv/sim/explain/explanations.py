"""One sentence for each step of a run: what a node decided, and why.

Nothing is decided here. Each sentence is chosen by what the real node has just done, and names the function
that did it. tests/unit/sim/test_runs.py checks that this function has run.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftkv.consensus import ConsensusNode, Envelope, Ready, messages
from raftkv.consensus.quorum import majority_size
from raftkv.consensus.roles import Candidate, Follower, Leader, Looking, PreCandidate, role_name
from raftkv.consensus.types import Entry, Index, LogEnd, NodeId
from raftkv.sim.explain.lockstep import DiskWrite


class Rule(NamedTuple):
    """Where a rule is published, and where ``consensus/`` has it. A fault has no ``function``."""

    source: str
    file: str = ""
    function: str = ""


class Explanation(NamedTuple):
    sentence: str
    rule: Rule


_PRE_VOTE = "Raft thesis, section 9.6"
_PAXOS = "Paxos Made Simple, section 2.2"
_ZAB_ELECTION = "Medeiros, ZooKeeper's atomic broadcast protocol, section 4.1"
_ZAB_DISCOVERY = "Zab paper, section IV, phase 1"


def _raft(section: str, file: str = "", function: str = "") -> Rule:
    return Rule(f"Raft paper, section {section}", file, function)


_TERMS = _raft("5.1", "node.py", "ConsensusNode.step")
_STICKINESS = Rule("Raft thesis, section 4.2.3", "node.py", "ConsensusNode.step")
_START = Rule("Raft paper, sections 5.2 and 8")
_FAULT = _raft("2")
_CAMPAIGN = _raft("5.2", "election.py", "RaftElection._become_candidate")
_VOTE = _raft("5.2", "election.py", "RaftElection.on_request_vote")
_WIN = Rule(_START.source, "election.py", "RaftElection._become_leader")
_LATE_VOTE = _raft("5.2", "node.py", "ConsensusNode.step")
_COUNT_VOTE = _raft("5.2", "election.py", "RaftElection.on_request_vote_reply")
_APPEND = _raft("5.3", "follower.py", "FollowerHandler.on_append_entries")
_COMMIT = Rule("Raft paper, sections 5.3 and 5.4.2", "replication.py", "LogReplicator.maybe_commit")
_PERSIST_LOG = Rule("Raft paper, Figure 2 (persistent log)", "node.py", "ConsensusNode.on_persisted")
_PERSIST_VOTE = _PERSIST_LOG._replace(source="Raft paper, Figure 2 (persistent term and vote)")

# The elections share these functions with Raft's, but their own papers have the rules.
_OWN_SOURCES = {
    "paxos": {
        **dict.fromkeys((_CAMPAIGN, _VOTE, _COUNT_VOTE, _LATE_VOTE), _PAXOS),
        **dict.fromkeys((_START, _WIN), "Paxos Made Simple, sections 2.2 and 3"),
        _PERSIST_VOTE: "Paxos Made Simple, section 2.5",
    },
    "zab": {
        **dict.fromkeys((_CAMPAIGN, _VOTE, _COUNT_VOTE, _LATE_VOTE, _PERSIST_VOTE), _ZAB_DISCOVERY),
        **dict.fromkeys((_START, _WIN), "Zab paper, section IV, phases 1 and 2"),
    },
}


def cite_for_algorithm(explanation: Explanation, algorithm: str) -> Explanation:
    """Cite the algorithm's own paper, or else say that raftkv takes the rule from Raft."""
    rule = explanation.rule
    if algorithm == "raft" or rule == _FAULT or not rule.source.startswith("Raft"):
        return explanation
    source = _OWN_SOURCES[algorithm].get(rule, f"{rule.source}, reused for {algorithm.title()}")
    return explanation._replace(rule=rule._replace(source=source))


class NodeView(NamedTuple):
    """What a student sees of a node, except for its timer."""

    role: str
    term: int
    # While a Zab node is looking, this is its vote in that round.
    vote: NodeId | None
    leader: NodeId | None
    log_end: LogEnd
    commit_index: Index

    @staticmethod
    def capture(node: ConsensusNode) -> NodeView:
        role = node.role
        vote = role.vote.leader if isinstance(role, Looking) else node.voted_for
        log_end = LogEnd(node.log.last_term, node.log.last_index)
        return NodeView(role_name(role), node.current_term, vote, node.leader, log_end, node.commit_index)


class Turn(NamedTuple):
    """A node after it has handled one event, its state before that, and its output."""

    node: ConsensusNode
    before: NodeView
    # See ``get_round``.
    round_before: int
    ready: Ready
    now_ms: float
    has_acknowledged_write: bool

    @property
    def name(self) -> NodeId:
        return self.node.node_id

    @property
    def has_committed(self) -> bool:
        return self.node.commit_index > self.before.commit_index

    def has_become(self, role: str) -> bool:
        return role_name(self.node.role) == role and self.before.role != role

    def find_sent[M](self, message_type: type[M]) -> M | None:
        """Return the first message of this type that the node sends, at once or after its disk write."""
        envelopes = (*self.ready.messages, *self.ready.messages_after_persist)
        return next((sent.message for sent in envelopes if isinstance(sent.message, message_type)), None)

    def format_share(self, count: int) -> str:
        return f"{count} of {len(self.node.membership.voters)}"


def get_round(node: ConsensusNode) -> int:
    """Return a leader's round of heartbeats, or a Zab node's round of voting. Otherwise, return 0."""
    return node.role.round if isinstance(node.role, Leader | Looking) else 0


def format_entry(entry: Entry) -> str:
    """Return an entry's write, such as ``x=1``."""
    return entry.data.decode() or "no-op"


def format_entries(entries: Sequence[Entry]) -> str:
    if len(entries) == 1:
        return f"entry {entries[0].index} ({format_entry(entries[0])})"
    return f"entries {entries[0].index} to {entries[-1].index}"


# -- the student's actions -----------------------------------------------------------------------------------


def explain_start() -> Explanation:
    return Explanation("n1 was elected for term 1, and has begun it with an empty entry, a no-op.", _START)


def explain_write(turn: Turn, entry: Entry) -> Explanation:
    return Explanation(
        f"{turn.name} appends the client's write {format_entry(entry)} to its log as entry {entry.index}, "
        "but doesn't answer yet, because no majority has it on disk.",
        _raft("5.3", "replication.py", "LogReplicator.append"),
    )


def explain_drop(envelope: Envelope) -> Explanation:
    return Explanation(
        f"The network loses {envelope.sender}'s {type(envelope.message).__name__} to {envelope.receiver}, "
        "and tells neither of them.",
        _FAULT,
    )


def explain_kill(name: NodeId) -> Explanation:
    return Explanation(f"{name} is killed, and loses everything that isn't on its disk.", _FAULT)


def explain_restart(node: ConsensusNode) -> Explanation:
    return Explanation(
        f"{node.node_id} restarts as a follower with the term, vote and log from its disk, "
        "and has to learn again what is committed.",
        Rule("Raft paper, Figure 2 (state)", "node.py", "ConsensusNode.__init__"),
    )


def explain_link(one: NodeId, other: NodeId, *, is_cut: bool) -> Explanation:
    effect = "loses all messages from now on" if is_cut else "works again"
    return Explanation(f"The link between {one} and {other} {effect}, and nobody tells them.", _FAULT)


# -- timers and disks ----------------------------------------------------------------------------------------


def explain_timer(turn: Turn) -> Explanation:
    name = turn.name
    role = turn.node.role
    if isinstance(role, Leader):
        return _explain_leader_timer(turn, role)
    if turn.before.role == "leader":
        return Explanation(
            f"{name} steps down, because it hasn't heard from a majority for an election timeout.",
            Rule("Raft thesis, section 6.2", "heartbeats.py", "HeartbeatSender.has_recent_quorum_contact"),
        )
    if isinstance(role, Candidate):
        return _explain_new_epoch(turn)
    if isinstance(role, Looking) and role.has_decided:
        action = "waits for its followers" if role.vote.leader == name else "tells it its last epoch"
        return Explanation(
            f"{name} settles on {role.vote.leader}, because no better vote has arrived, and {action}.",
            Rule(_ZAB_DISCOVERY, "variants/zab.py", "ZabElection._start_discovery"),
        )
    cause = "has heard from no leader in time" if turn.before.role == "follower" else "has not won in time"
    if isinstance(role, Looking):
        return Explanation(
            f"{name} {cause}, so it starts a round of voting, in which it votes for itself.",
            Rule(_ZAB_ELECTION, "variants/zab.py", "ZabElection._become_pre_candidate"),
        )
    return Explanation(
        f"{name} {cause}, so it asks the others whether they would vote for it in term "
        f"{turn.node.current_term + 1}.",
        Rule(_PRE_VOTE, "election.py", "RaftElection._become_pre_candidate"),
    )


def _explain_leader_timer(turn: Turn, leader: Leader) -> Explanation:
    if leader.round == turn.round_before:
        action = "tells its followers the new commit index, because no entry has carried it to them"
        if not turn.ready.messages:
            action = "sends nothing, because no follower waits for the new commit index"
        return Explanation(
            f"{turn.name} {action}.", _raft("5.3", "replication.py", "LogReplicator.send_due_commit_notices")
        )
    action = "sends heartbeats, so that its followers don't start an election"
    if turn.find_sent(messages.AppendEntries):
        action = "sends heartbeats, and asks each follower that owes it an answer whether their logs match"
    return Explanation(f"{turn.name} {action}.", _raft("5.2", "heartbeats.py", "HeartbeatSender.tick"))


def explain_disk_write(turn: Turn, disk_write: DiskWrite, *, are_messages_lost: bool) -> Explanation:
    if turn.has_become("leader"):
        return _explain_victory(turn)
    if turn.has_committed:
        return _explain_commit(turn)
    write = disk_write.ready.write
    assert write is not None
    content = format_entries(write.entries) if write.entries else "its term and vote"
    consequence = ", where a crash can't undo that"
    if disk_write.waiting_messages:
        message_type = type(disk_write.waiting_messages[0].message).__name__
        consequence = f", and only now sends its {message_type}, because a crash can't undo that any more"
        if are_messages_lost:
            consequence = f", and only now sends its {message_type}, which can't reach anyone"
    elif isinstance(turn.node.role, Leader) and write.entries:
        consequence = ", so its own copy counts towards a majority"
    rule = _PERSIST_LOG if write.entries else _PERSIST_VOTE
    return Explanation(f"{turn.name} has {content} on disk{consequence}.", rule)


# -- messages ------------------------------------------------------------------------------------------------


def explain_message(turn: Turn, envelope: Envelope) -> Explanation:
    message = envelope.message
    sender = envelope.sender
    match message:
        case messages.Notification() | messages.FollowerInfo():
            return _explain_zab_message(turn, sender, message)
        case messages.PreVote():
            return _explain_pre_vote(turn, envelope, message)
        case messages.RequestVote():
            return _explain_vote_request(turn, envelope, message)
    if (explanation := _explain_other_term(turn, envelope)) is not None:
        return explanation
    match message:
        case messages.AppendEntries():
            return _explain_append(turn, sender, message)
        case messages.Heartbeat():
            return _explain_heartbeat(turn, sender)
        case messages.PreVoteReply() | messages.RequestVoteReply():
            return _explain_vote_reply(turn, sender, message)
    return _explain_follower_reply(turn, envelope)


def _explain_other_term(turn: Turn, envelope: Envelope) -> Explanation | None:
    """Explain a message if its term alone decides what happens."""
    subject = f"{envelope.sender}'s {type(envelope.message).__name__}"
    if envelope.term < turn.before.term and turn.ready.write is None:
        verb = "rejects" if turn.find_sent(messages.HeartbeatReply) else "ignores"
        return Explanation(
            f"{turn.name} {verb} {subject}, because it is from the earlier term {envelope.term}.", _TERMS
        )
    is_from_leader = isinstance(envelope.message, messages.AppendEntries | messages.Heartbeat)
    if envelope.term > turn.before.term and not is_from_leader:
        return Explanation(
            f"{turn.name} is a follower in term {envelope.term} now, because {subject} shows that its own "
            "term has ended.",
            _raft("5.1", "election.py", "RaftElection.adopt_term_if_newer"),
        )
    return None


def _describe_active_leader(turn: Turn) -> str:
    """Say why the node takes no part in an election, or return "" if it has no such reason."""
    role = turn.node.role
    if isinstance(role, Leader):
        return "it is the leader"
    if isinstance(role, Follower) and turn.now_ms < role.ignores_vote_requests_until_ms:
        return f"it has just heard from the leader {role.leader}"
    return ""


def _describe_better_log(turn: Turn, request: messages.PreVote | messages.RequestVote) -> str:
    has_later_term = turn.before.log_end.term > request.last_log_term
    return "its own log ends in a later term" if has_later_term else "its own log is longer"


def _explain_pre_vote(turn: Turn, envelope: Envelope, request: messages.PreVote) -> Explanation:
    reply = turn.find_sent(messages.PreVoteReply)
    assert reply is not None
    rule = Rule(_PRE_VOTE, "election.py", "RaftElection.on_pre_vote")
    sender = envelope.sender
    if reply.granted:
        reason = f"it has no active leader, and {sender}'s log is at least as up to date as its own"
        if (request.last_log_term, request.last_log_index) < turn.before.log_end:
            reason = f"in Paxos, it can send the entries that {sender} lacks along with its vote"
        return Explanation(f"{turn.name} would vote for {sender}, because {reason}.", rule)
    if reason := _describe_active_leader(turn):
        rule = _STICKINESS
    elif envelope.term < turn.before.term:
        reason = f"it is already in term {turn.before.term}"
        rule = _TERMS
    else:
        reason = _describe_better_log(turn, request)
        rule = _raft("5.4.1", "log.py", "Log.is_candidate_up_to_date")
    return Explanation(f"{turn.name} would refuse {sender} its vote, because {reason}.", rule)


def _explain_vote_request(turn: Turn, envelope: Envelope, request: messages.RequestVote) -> Explanation:
    name = turn.name
    sender = envelope.sender
    term = envelope.term
    match turn.find_sent(messages.RequestVoteReply):
        case None:
            reason = _describe_active_leader(turn)
            return Explanation(
                f"{name} ignores {sender}'s request for its vote, because {reason}.", _STICKINESS
            )
        case messages.Promise(entries=entries):
            extra = f", and adds {format_entries(entries)}, which {sender} may lack" if entries else ""
            return Explanation(
                f"{name} promises term {term} to {sender}, because it has promised neither that term nor a "
                f"later one to another node{extra}.",
                Rule(_PAXOS, "variants/paxos_voter.py", "send_promise"),
            )
        case messages.AckEpoch():
            return Explanation(
                f"{name} accepts {sender}'s epoch {term}, because it has accepted it from no other node, and "
                "reports where its log ends.",
                Rule(_ZAB_DISCOVERY, "variants/zab.py", "ZabElection._send_vote"),
            )
        case messages.RequestVoteReply(granted=True):
            return Explanation(
                f"{name} votes for {sender}, because it has voted for no other node in term {term}, and "
                f"{sender}'s log is at least as up to date as its own.",
                _VOTE._replace(source="Raft paper, sections 5.2 and 5.4.1"),
            )
    rule = _VOTE
    vote = turn.node.voted_for
    if term < turn.before.term:
        reason = f"it is already in term {turn.before.term}"
    elif vote not in (None, sender):
        reason = f"it has already voted for {'itself' if vote == name else vote} in term {term}"
    else:
        reason = _describe_better_log(turn, request)
        rule = _raft("5.4.1", "log.py", "Log.is_candidate_up_to_date")
    return Explanation(f"{name} refuses {sender} its vote, because {reason}.", rule)


def _explain_vote_reply(
    turn: Turn, sender: NodeId, reply: messages.PreVoteReply | messages.RequestVoteReply
) -> Explanation:
    name = turn.name
    role = turn.node.role
    if turn.has_become("leader"):
        return _explain_victory(turn, reply)
    if turn.has_become("candidate"):
        return Explanation(
            f"{name} starts term {turn.node.current_term} as a candidate, and votes for itself, because a "
            "majority would vote for it.",
            _CAMPAIGN,
        )
    if turn.has_become("follower"):
        return Explanation(f"{name} gives up, because it can't get a majority any more.", _COUNT_VOTE)
    if isinstance(reply, messages.Promise) and turn.ready.write is not None:
        return Explanation(
            f"{name} adopts {format_entries(reply.entries)} from {sender}, whose log is more up to date.",
            Rule(_PAXOS, "variants/paxos.py", "PaxosElection._adopt_voter_log_if_better"),
        )
    is_pre_vote = isinstance(reply, messages.PreVoteReply)
    if isinstance(role, PreCandidate | Candidate) and isinstance(role, PreCandidate) == is_pre_vote:
        share = turn.format_share(sum(role.votes.values()))
        votes = "PreVotes" if is_pre_vote else "votes"
        return Explanation(
            f"{name} keeps waiting, because it has counted only {share} {votes} in its favor, which is no "
            "majority.",
            Rule(_PRE_VOTE, "election.py", "RaftElection.on_pre_vote_reply") if is_pre_vote else _COUNT_VOTE,
        )
    return Explanation(f"{name} no longer needs {sender}'s answer, because that vote is over.", _LATE_VOTE)


def _explain_victory(turn: Turn, vote: object = None) -> Explanation:
    adoption = ""
    assert turn.ready.write is not None
    if isinstance(vote, messages.Promise) and len(turn.ready.write.entries) > 1:
        adoption = f"adopts {format_entries(vote.entries)} from the promise, "
    return Explanation(
        f"{turn.name} {adoption}becomes the leader of term {turn.node.current_term}, because a majority has "
        "voted for it, and opens the term with a no-op.",
        _WIN,
    )


def _explain_append(turn: Turn, sender: NodeId, request: messages.AppendEntries) -> Explanation:
    name = turn.name
    previous = f"entry {request.prev_log_index} of term {request.prev_log_term}"
    if turn.find_sent(messages.AppendEntriesRejection):
        sentence = (
            f"{name} rejects {sender}'s request, because it lacks the entry that comes before: {previous}"
        )
    elif turn.ready.discarded_ranges:
        sentence = (
            f"{name} replaces its uncommitted entries from index {request.entries[0].index} on with "
            f"{format_entries(request.entries)}, because they conflict with the leader's log"
        )
    elif turn.ready.write is not None and turn.ready.write.entries:
        sentence = (
            f"{name} appends {format_entries(request.entries)}, because its log matches the leader's up to "
            "the entry before, and starts writing it to disk"
        )
    else:
        index = request.prev_log_index + len(request.entries)
        sentence = f"{name} appends nothing, because its log already matches the leader's up to entry {index}"
    if turn.has_committed:
        sentence += (
            f"; it also applies {format_entries(turn.ready.committed)}, which the leader has committed"
        )
    return Explanation(f"{sentence}.", _APPEND)


def _explain_heartbeat(turn: Turn, sender: NodeId) -> Explanation:
    rule = _raft("5.2", "election.py", "RaftElection.on_leader_contact")
    if turn.has_committed:
        return Explanation(
            f"{turn.name} applies {format_entries(turn.ready.committed)}, because {sender}'s heartbeat says "
            f"that the log is committed up to index {turn.node.commit_index}.",
            _raft("5.3", "follower.py", "FollowerHandler.on_heartbeat"),
        )
    if (turn.before.leader, turn.before.term) != (sender, turn.node.current_term):
        return Explanation(
            f"{turn.name} follows {sender}, because its heartbeat shows that it leads term "
            f"{turn.node.current_term}.",
            rule,
        )
    return Explanation(
        f"{turn.name} restarts its election timer, because it has heard from its leader.", rule
    )


def _explain_follower_reply(turn: Turn, envelope: Envelope) -> Explanation:
    name = turn.name
    sender = envelope.sender
    leader = turn.node.role
    reply = envelope.message
    if not isinstance(leader, Leader):
        return Explanation(f"{name} ignores {sender}'s reply, because it is no longer the leader.", _TERMS)
    if isinstance(reply, messages.AppendEntriesReply):
        return _explain_acknowledgement(turn, leader, sender, reply.match_index)
    if isinstance(reply, messages.AppendEntriesRejection):
        rule = _raft("5.3", "replication.py", "LogReplicator.on_append_rejection")
        if turn.find_sent(messages.AppendEntries) is None:
            return Explanation(
                f"{name} ignores {sender}'s rejection, because it has already gone back.", rule
            )
        return Explanation(
            f"{name} goes back, and sends {sender} entry {leader.progress[sender].next_index}, because their "
            "logs may match up to the entry before.",
            rule,
        )
    return Explanation(
        f"{name} notes that {sender} still follows it, because it must step down without a majority.",
        Rule("Raft thesis, section 6.2", "heartbeats.py", "HeartbeatSender.on_reply"),
    )


def _count_copies(leader: Leader, index: Index) -> int:
    """Return how many nodes, as far as ``leader`` knows, have the entry on disk."""
    indexes = [leader.durable_index, *(progress.match_index for progress in leader.progress.values())]
    return sum(other >= index for other in indexes)


def _explain_acknowledgement(turn: Turn, leader: Leader, sender: NodeId, index: Index) -> Explanation:
    if turn.has_committed:
        return _explain_commit(turn)
    node = turn.node
    rule = _raft("5.3", "replication.py", "LogReplicator.on_append_reply")
    if index <= node.commit_index:
        return Explanation(
            f"{turn.name} notes that {sender} has entry {index}, which is already committed.", rule
        )
    copies = _count_copies(leader, index)
    share = turn.format_share(copies)
    if copies < majority_size(len(node.membership.voters)):
        return Explanation(
            f"{turn.name} doesn't commit entry {index} yet, because it only knows of {share} disks with it.",
            rule,
        )
    return Explanation(
        f"{turn.name} doesn't commit entry {index}, although {share} disks have confirmed it, because it is "
        f"from the earlier term {node.log.term_at(index)}.",
        rule._replace(source="Raft paper, section 5.4.2 and Figure 8"),
    )


def _explain_commit(turn: Turn) -> Explanation:
    leader = turn.node.role
    assert isinstance(leader, Leader)
    *earlier, last = turn.ready.committed
    share = turn.format_share(_count_copies(leader, last.index))
    consequence = ", and answers the client" if turn.has_acknowledged_write else ""
    if earlier:
        consequence = f", which also commits {format_entries(earlier)}{consequence}"
    return Explanation(
        f"{turn.name} commits and applies {format_entries([last])}, because it is from its own term and "
        f"{share} disks have confirmed it{consequence}.",
        _COMMIT,
    )


# -- Zab -----------------------------------------------------------------------------------------------------


def _explain_zab_message(
    turn: Turn, sender: NodeId, message: messages.Notification | messages.FollowerInfo
) -> Explanation:
    name = turn.name
    role = turn.node.role
    if turn.has_become("candidate"):
        return _explain_new_epoch(turn)
    if not isinstance(role, Looking):
        reason = _describe_active_leader(turn) or "it isn't voting at the moment"
        return Explanation(
            f"{name} ignores {sender}'s {type(message).__name__}, because {reason}.",
            Rule(_ZAB_ELECTION, "node.py", "ConsensusNode._on_zab_election_message"),
        )
    if isinstance(message, messages.FollowerInfo):
        action = f"notes that {sender} wants to follow it, but needs a majority and its own decision first"
        if message.round != role.round:
            action = f"ignores {sender}'s FollowerInfo, because it is from another round"
        return Explanation(
            f"{name} {action}.", Rule(_ZAB_DISCOVERY, "variants/zab.py", "ZabElection.on_follower_info")
        )
    vote = role.vote.leader
    choice = "itself" if vote == name else vote
    if message.round < role.round:
        action = f"votes for {choice} in round {role.round}, where {sender}'s older vote doesn't count"
    elif turn.before.role == "looking" and turn.round_before != role.round:
        action = f"moves on to round {role.round}, where the best node that it has heard of is {choice}"
    elif turn.before.role == "looking" and vote == turn.before.vote:
        action = f"keeps voting for {choice}, because it has heard of no better node in this round"
    else:
        verb = "changes its vote to" if turn.before.role == "looking" else "joins the voting, and votes for"
        action = f"{verb} {choice}, the best node that it knows of: by its log, and then by its id"
    wait = ", and waits a moment for a better vote" if role.is_finalizing else ""
    return Explanation(
        f"{name} {action}{wait}.", Rule(_ZAB_ELECTION, "variants/zab.py", "ZabElection.on_notification")
    )


def _explain_new_epoch(turn: Turn) -> Explanation:
    return Explanation(
        f"{turn.name} proposes epoch {turn.node.current_term}, Zab's word for a term, because a majority "
        "wants to follow it.",
        Rule(_ZAB_DISCOVERY, "variants/zab.py", "ZabElection._maybe_propose_epoch"),
    )
