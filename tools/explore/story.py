"""Tells a counterexample in plain words, with each node's log after each step."""

import copy
import textwrap
from collections.abc import Callable, Iterable, Iterator

from raftkv.consensus import Envelope
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftkv.consensus.roles import Candidate, role_name
from raftkv.consensus.types import Entry, EntryKind, LogEnd, Membership
from tools.explore.check import Result
from tools.explore.model import State
from tools.explore.properties import PROPERTIES, format_entry
from tools.explore.scope import Step
from tools.explore.server import Server

_WIDTH = 100
_INDENT = " " * 4
_LEGEND = (
    "In a log, 2@1 is the entry with index 2 from term 1, and 2@1:x is such an entry with a client's write. "
    "A node knows that the entries left of its | are committed. * marks the node that has acted. Timers may "
    "fire in any order."
)

IsLost = Callable[[Envelope], bool]


def tell(result: Result, rule_effect: str = "") -> Iterator[str]:
    """Yield the lines of the story.

    If a rule was removed for the search, it must be back by now. The first step that then has another effect
    is marked with ``rule_effect``.
    """
    assert result.violation is not None
    received = [step.event.argument for step, _ in result.run if step.event.kind == "receive"]
    yield from wrap(_LEGEND)
    yield ""
    yield from wrap(f"At the start, {result.model.scope.setup.description}")
    yield from _show_servers(result.model.start)
    commit_count = len(result.model.start.past.history.commits)
    for number, (step, state) in enumerate(result.run, start=1):
        # The messages of the last step are still under way.
        is_lost = (lambda sent: sent not in received) if number < len(result.run) else _is_never_lost
        text = _describe_step(step, is_lost, commit_count)
        yield ""
        yield from textwrap.wrap(text, _WIDTH, initial_indent=f"{number:>2}. ", subsequent_indent=_INDENT)
        yield from _show_servers(state, step.after)
        if rule_effect and _differs_on_replay(step, commit_count):
            text = f"With the rule, {step.before.name} would {rule_effect}."
            yield from textwrap.wrap(text, _WIDTH, initial_indent=" !! ", subsequent_indent=_INDENT)
            rule_effect = ""
        commit_count = len(state.past.history.commits)
    name = result.violation.name
    yield ""
    yield from wrap(f"The run stops here, because it violates {name}: {PROPERTIES[name]}.")
    yield ""
    yield from wrap(f"The harm: {result.violation.harm}")


def wrap(text: str, indent: str = "") -> list[str]:
    return textwrap.wrap(
        text, _WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )


def _differs_on_replay(step: Step, commit_count: int) -> bool:
    """Return whether the current code does something else in ``step``.

    Losses don't count: a replayed message that differs in any detail was never received, and so looks lost.
    """
    server = copy.deepcopy(step.before)
    replayed = Step(step.event, step.before, server, server.handle(step.event))
    original_text = _describe_step(step, _is_never_lost, commit_count)
    return _describe_step(replayed, _is_never_lost, commit_count) != original_text


def _is_never_lost(_: Envelope) -> bool:
    return False


# -- the nodes ---------------------------------------------------------------------------------------------


def _show_servers(state: State, active: Server | None = None) -> Iterator[str]:
    for server in (server_state.server for server_state in state.servers):
        node = server.node
        words = [format_entry(entry) for entry in server.entries]
        words.insert(node.commit_index - node.log.boundary.index, "|")
        if node.log.boundary.index:
            words.insert(0, f"(snapshot up to {node.log.boundary.index})")
        if unsynced := [entry for entry in server.entries if entry not in server.disk.entries]:
            words.append(f"({_list_entries(unsynced)} only in memory)")
        if node.is_repairing_log:
            words.append("(repairing)")
        if node.membership != server.disk.membership:
            words.append(f"({_describe_voters(node.membership)})")
        if server.is_leader and any(
            election.term > node.current_term for election in state.past.history.elections
        ):
            words.append("(doesn't know that it was replaced)")
        role = "learner" if node.membership.get_learner(server.name) else role_name(node.role)
        marker = "*" if server is active else " "
        yield f"{_INDENT}{marker} {server.name}  term {node.current_term}  {role:<9}  {' '.join(words)}"


def _describe_voters(membership: Membership) -> str:
    return "needs a majority " + " and ".join(
        f"of {' '.join(voters)}" for voters in membership.voter_sets[::-1]
    )


def _list_entries(entries: Iterable[Entry]) -> str:
    return " and ".join(map(format_entry, entries))


# -- what happens to a node --------------------------------------------------------------------------------


def _describe_event(step: Step) -> str:
    name = step.before.name
    kind, argument = step.event
    if kind == "receive":
        return f"{name} receives {_describe_message(argument)}."
    if kind == "timeout" and step.before.is_leader:
        return f"{name} hasn't heard from a majority for a while."
    return {
        "timeout": f"{name}'s election timeout expires.",
        "heartbeat": f"{name} sends heartbeats.",
        "clock": "Time passes, and all leases expire.",
        "write": f"{name} receives a client's write.",
        "read": f"{name} receives a client's read.",
        "lease read": f"{name} receives a client's lease read.",
        "transfer": f"{name} begins to transfer leadership to {argument}.",
        "change": f"{name} is asked for the membership change {argument}.",
        "disconnect": f"{name}'s connection to {argument} breaks.",
        "snapshot": f"{name} takes a snapshot.",
        "slow disk": f"{name}'s disk becomes slow, so new entries stay in memory for a while.",
        "fsync": f"{name}'s disk finishes a write.",
        "store": f"{name} stores its commit index.",
        "restart": f"{name} crashes, and restarts from its disk. (That resets its |, which is harmless.)",
        "corruption": f"{name} restarts, and finds its log corrupt.",
    }[kind]


def _describe_message(envelope: Envelope) -> str:
    sender = envelope.sender
    match envelope.message:
        case RequestVote():
            return f"{sender}'s request for a vote in term {envelope.term}"
        case RequestVoteReply(granted=granted):
            return f"{sender}'s {'vote' if granted else 'refusal'} for term {envelope.term}"
        case AppendEntries() as request:
            return (
                f"{sender}'s request to append {_list_entries(request.entries) or 'nothing'} after "
                f"{request.prev_log_index}@{request.prev_log_term}, "
                f"with the commit index {request.leader_commit}"
            )
        case AppendEntriesReply(match_index=index):
            return f"{sender}'s acknowledgement up to index {index}"
        case AppendEntriesRejection():
            return f"{sender}'s rejection"
        case Heartbeat(leader_commit=commit_index):
            return f"{sender}'s heartbeat, with the commit index {commit_index}"
        case HeartbeatReply():
            return f"{sender}'s reply to a heartbeat"
        case InstallSnapshot(meta=meta):
            return f"{sender}'s snapshot, which ends with {meta.index}@{meta.term}"
        case ReadIndex():
            return f"{sender}'s question which index a read must see"
        case ReadIndexReply(index=index):
            return f"{sender}'s answer that the read must see index {index}"
        case TimeoutNow():
            return f"{sender}'s request to take over"
        case message:
            return f"{sender}'s {type(message).__name__}"


# -- what the node does ------------------------------------------------------------------------------------


def _describe_step(step: Step, is_lost: IsLost, commit_count: int) -> str:
    """``commit_count`` is the number of entries that any node had committed before ``step``."""
    phrases = [
        *_describe_role_change(step),
        *_describe_log_change(step),
        *_describe_commits(step, commit_count),
    ]
    phrases += _describe_messages(step, is_lost)
    if step.output.read_grants:
        phrases.append("answers the read")
    if not phrases:
        return _describe_event(step)
    if len(phrases) > 1:
        phrases[-1] = f"and {phrases[-1]}"
    return f"{_describe_event(step)} It {', '.join(phrases)}."


def _describe_role_change(step: Step) -> Iterator[str]:
    before = step.before.node
    after = step.after.node
    if step.event.kind in ("restart", "corruption"):
        return
    if step.after.is_leader and not step.before.is_leader:
        yield "now has a majority, becomes the leader"
    elif step.before.is_leader and not step.after.is_leader:
        yield "sees a higher term, steps down" if after.current_term > before.current_term else "steps down"
    elif isinstance(after.role, Candidate) and after.current_term > before.current_term:
        yield f"becomes a candidate for term {after.current_term}"


def _describe_commits(step: Step, commit_count: int) -> Iterator[str]:
    committed = step.output.committed
    if committed and not step.after.is_leader:
        yield f"applies {_list_entries(committed)}"
    elif committed:
        yield f"counts a majority, including itself, commits {_list_entries(committed)}"
        if any(entry.kind is EntryKind.BATCH and entry.index > commit_count for entry in committed):
            yield "tells the client"


def _describe_log_change(step: Step) -> Iterator[str]:
    kept_from = step.after.node.log.boundary.index
    removed = [
        entry for entry in step.before.entries if entry not in step.after.entries and entry.index > kept_from
    ]
    added = [entry for entry in step.after.entries if entry not in step.before.entries]
    if step.output.installed_snapshot:
        yield "installs it"
    if removed:
        yield f"{'deletes' if step.event.kind == 'receive' else 'loses'} {_list_entries(removed)}"
    if added:
        has_won = step.after.is_leader and not step.before.is_leader
        yield f"appends {'the no-op ' if has_won else ''}{_list_entries(added)}"


def _describe_messages(step: Step, is_lost: IsLost) -> Iterator[str]:
    """Describe the replies, the requests for votes, and the entries that a leader sends."""
    request = step.event.argument.message if step.event.kind == "receive" else None
    requests_by_phrase: dict[str, list[Envelope]] = {}
    for envelope in step.output.sent:
        note = " (lost)" if is_lost(envelope) else ""
        receiver = envelope.receiver
        match envelope.message, request:
            case RequestVoteReply(granted=granted), RequestVote():
                yield _compare_logs(step.before, receiver, request)
                yield f"votes for {receiver}{note}" if granted else f"refuses{note}"
            case AppendEntriesReply(match_index=index), _:
                yield f"acknowledges up to index {index}{note}"
            case AppendEntriesRejection(), AppendEntries(prev_log_index=index, prev_log_term=term):
                yield f"rejects that{note}, because it lacks {index}@{term}"
            case RequestVote(), _:
                requests_by_phrase.setdefault("sends a request for votes", []).append(envelope)
            case AppendEntries(entries=entries), _ if entries:
                requests_by_phrase.setdefault(f"sends {_list_entries(entries)}", []).append(envelope)
    for phrase, requests in requests_by_phrase.items():
        reached = " and ".join(sent.receiver for sent in requests if not is_lost(sent))
        missed = " and ".join(sent.receiver for sent in requests if is_lost(sent))
        if reached and missed:
            yield f"{phrase} to {reached} (to {missed}, it is lost)"
        elif missed:
            yield f"{phrase} to {missed} ({'all lost' if len(requests) > 1 else 'lost'})"
        else:
            yield f"{phrase} to {reached}"


def _compare_logs(voter: Server, candidate: str, request: RequestVote) -> str:
    theirs = LogEnd(request.last_log_term, request.last_log_index)
    ours = LogEnd(voter.node.log.last_term, voter.node.log.last_index)
    if theirs == ours:
        return f"finds {candidate}'s log as up to date as its own"
    degree = "more" if theirs > ours else "less"
    reason = (
        "by its length"
        if theirs.term == ours.term
        else f"its last term is {theirs.term}, against {ours.term}"
    )
    return f"finds {candidate}'s log {degree} up to date than its own ({reason})"
