"""Formatters for the protocol: ``n1@3 → n2 AppendEntries prev=4@2 entries=[5@3 6@3] commit=4``."""

from collections.abc import Iterable
from typing import assert_never

from raftkv.consensus import ConsensusNode, Envelope
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    AppliedIndexReply,
    AppliedIndexRequest,
    ChangeMembers,
    ChangeMembersReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaseGrant,
    LeaseRead,
    Message,
    PaxosPreVote,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
    Propose,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    TransferLeadership,
    TransferRejected,
)
from raftkv.consensus.roles import Candidate, Follower, Leader, PreCandidate
from raftkv.consensus.types import Entry, EntryKind, StorageWrite
from tests.support.consensus.members import format_membership


def format_entries(entries: Iterable[Entry]) -> str:
    """Format entries as ``[5@3 6@3:x]``: index, term and data, if any."""
    return "[" + " ".join(map(format_entry, entries)) + "]"


def format_entry(entry: Entry) -> str:
    data = f":{entry.data.decode()}" if entry.data else ""
    if entry.kind is EntryKind.CONFIG:
        data = f":{format_membership(decode_membership(entry.data))}"
    return f"{entry.index}@{entry.term}{data}"


def format_envelope(envelope: Envelope) -> str:
    return f"{envelope.sender}@{envelope.term} → {envelope.receiver} {format_message(envelope.message)}"


def format_message(message: Message) -> str:
    name = type(message).__name__
    match message:
        case PreVote():
            last = f"last={message.last_log_index}@{message.last_log_term}"
            return f"{name} next={message.next_term} {last}{_format_commit(message)}"
        case PreVoteReply():
            return f"{name} next={message.next_term} {_format_vote(message.granted)}"
        case RequestVote():
            transfer = " transfer" if message.transfer else ""
            return (
                f"{name} "
                f"last={message.last_log_index}@{message.last_log_term}{_format_commit(message)}{transfer}"
            )
        case RequestVoteReply():
            if isinstance(message, Promise) and message.entries:
                prev = f"prev={message.prev_log_index}@{message.prev_log_term}"
                return (
                    f"{name} {_format_vote(message.granted)} {prev} entries={format_entries(message.entries)}"
                )
            return f"{name} {_format_vote(message.granted)}"
        case AppendEntries():
            prev = f"prev={message.prev_log_index}@{message.prev_log_term}"
            return f"{name} {prev} entries={format_entries(message.entries)} commit={message.leader_commit}"
        case AppendEntriesReply():
            return f"{name} match={message.match_index}"
        case AppendEntriesRejection():
            return f"{name} prev={message.prev_log_index} hint={message.hint_index}@{message.hint_term}"
        case InstallSnapshot():
            return f"{name} {message.meta.index}@{message.meta.term}"
        case Heartbeat():
            return f"{name} round={message.round} commit={message.leader_commit} match={message.match_index}"
        case HeartbeatReply():
            health = ""
            if message.unhealthy_reason:
                health = f" unfit: {message.unhealthy_reason}"
            elif message.is_slow:
                health = " slow"
            return f"{name} round={message.round}{health}"
        case LeaseGrant():
            return f"{name} round={message.round} for={message.lease_ms}"
        case LeaseRead():
            return f"{name} {message.context}"
        case ReadIndex():
            return f"{name} {message.context}"
        case ReadIndexReply():
            return f"{name} {message.context} index={message.index}"
        case Propose():
            return f"{name} {' '.join(batch.decode() for batch in message.batches)}"
        case TransferLeadership():
            return f"{name} to={message.target or 'anyone'}"
        case TransferRejected():
            return f"{name}: {message.reason}"
        case AppliedIndexRequest() | AppliedIndexReply():
            return repr(message)
        case TimeoutNow():
            return name
        case ChangeMembers():
            return f"{name} {message.context} {message.change}{' by force' if message.force else ''}"
        case ChangeMembersReply():
            index = f" index={message.index}" if message.index else ""
            return f"{name} {message.context} {format_change_reply(message)}{index}"
        case _:
            assert_never(message)


def format_change_reply(reply: ChangeMembersReply) -> str:
    return reply.status.name.lower() + (f": {reply.reason}" if reply.reason else "")


def _format_commit(request: PreVote | RequestVote) -> str:
    """Format a Paxos candidate's commit position. Raft requests have none."""
    if isinstance(request, PaxosPreVote | Prepare):
        return f" commit={request.commit_index}@{request.commit_term}"
    return ""


def _format_vote(granted: bool) -> str:
    return "granted" if granted else "refused"


def format_write(write: StorageWrite) -> str:
    parts = []
    if write.hard_state is not None:
        parts.append(f"term={write.hard_state.current_term} vote={write.hard_state.voted_for or '-'}")
    if write.boundary is not None:
        parts.append(f"after={write.boundary.index}@{write.boundary.term}")
    if write.entries:
        parts.append(f"entries={format_entries(write.entries)}")
    return " ".join(parts)


def format_role(node: ConsensusNode) -> str:
    """Format the node's role, such as ``n1@3 leader`` or ``n2@3 follower of n1``."""
    match node.role:
        case Leader():
            role = "leader"
        case Candidate():
            role = "candidate"
        case PreCandidate():
            role = "pre-candidate"
        case Follower(leader=None):
            role = "follower"
        case Follower(leader=leader):
            role = f"follower of {leader}"
    return f"{node.node_id}@{node.current_term} {role}"


def format_progress(node: ConsensusNode) -> list[str]:
    """Format the leader's replication progress, one line per follower."""
    assert isinstance(node.role, Leader), f"{node.node_id} doesn't lead"
    return [
        f"{peer} {progress.mode.value} match={progress.match_index} next={progress.next_index}"
        + (
            f" inflight={len(progress.window.inflight)}/{progress.window.inflight_bytes}B"
            if progress.window.inflight
            else ""
        )
        + (" waiting" if progress.is_probe_inflight else "")
        for peer, progress in node.role.progress.items()
    ]
