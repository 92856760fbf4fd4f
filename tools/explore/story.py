"""Tells a counterexample in plain words, with each node's log after each step."""

from __future__ import annotations

import copy
import textwrap
from collections.abc import Iterable, Iterator

from raftkv.consensus import Envelope
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    RequestVoteReply,
)
from raftkv.consensus.roles import Candidate, role_name
from raftkv.consensus.types import Entry, Membership
from raftkv.sim.world.trace import format_envelope
from tools.explore.check import Result
from tools.explore.model import State
from tools.explore.properties import format_entry
from tools.explore.scope import Step
from tools.explore.server import Server

_WIDTH = 100
_INDENT = " " * 4
_LEGEND = (
    "n1@3 is the node n1 in term 3. 2@1 is the entry with index 2 from term 1, and 2@1:x is such an entry "
    "with a client's write. A node knows that the entries left of its | are committed. > marks the node that "
    "acts. A message is lost unless a later step receives it."
)


def tell(result: Result, rule_effect: str = "") -> Iterator[str]:
    """Yield the lines of the story.

    If a rule was removed for the search, it must be back by now. Each step that then has another effect is
    marked with ``rule_effect``.
    """
    assert result.violation is not None
    yield from wrap(_LEGEND)
    yield ""
    yield from wrap(f"At the start, {result.model.scope.setup.description}")
    yield from _show_servers(result.model.start)
    for number, (step, state) in enumerate(result.run, start=1):
        yield ""
        effect = _describe_effect(step)
        text = f"{_describe_event(step)} It {effect}." if effect else _describe_event(step)
        yield from textwrap.wrap(text, _WIDTH, initial_indent=f"{number:>2}. ", subsequent_indent=_INDENT)
        if rule_effect and _describe_effect(_replay(step)) != effect:
            yield from wrap(f"!! With the rule, {step.before.name} would {rule_effect}.", _INDENT)
        yield from _show_servers(state, step.after)
    yield ""
    yield from wrap(f"The harm (a violation of {result.violation.name}): {result.violation.harm}")


def wrap(text: str, indent: str = "") -> list[str]:
    return textwrap.wrap(
        text, _WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )


def _replay(step: Step) -> Step:
    server = copy.deepcopy(step.before)
    return Step(step.event, step.before, server, server.handle(step.event))


# -- the nodes ---------------------------------------------------------------------------------------------


def _show_servers(state: State, active: Server | None = None) -> Iterator[str]:
    for server in (server_state.server for server_state in state[0]):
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
        role = "learner" if node.membership.get_learner(server.name) else role_name(node.role)
        marker = ">" if server is active else " "
        yield f"{_INDENT}{marker} {server.name}@{node.current_term} {role:<9}  {' '.join(words)}"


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
        "write": f"A client sends {name} a write.",
        "read": f"A client asks {name} for a read.",
        "lease read": f"A client asks {name} for a lease read.",
        "transfer": f"{name} begins to transfer leadership to {argument}.",
        "change": f"An operator asks {name} for the membership change {argument}.",
        "disconnect": f"{name}'s connection to {argument} breaks.",
        "snapshot": f"{name} takes a snapshot.",
        "slow disk": f"{name}'s disk becomes slow, so its writes stay in memory for a while.",
        "fsync": f"{name}'s disk finishes a write.",
        "restart": f"{name} crashes, and restarts from its disk, which doesn't store the commit index.",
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
        case _:
            return format_envelope(envelope)


# -- what the node does ------------------------------------------------------------------------------------


def _describe_effect(step: Step) -> str:
    """Return a phrase such as "appends 2@1, and acknowledges up to index 2", or "" if nothing shows."""
    phrases = [*_describe_role_change(step), *_describe_log_change(step)]
    if step.output.committed:
        verb = "commits" if step.after.is_leader else "applies"
        phrases.append(f"{verb} {_list_entries(step.output.committed)}")
    phrases += _describe_messages(step)
    phrases += [
        f"answers the read from its log up to index {grant.index}" for grant in step.output.read_grants
    ]
    if len(phrases) > 1:
        phrases[-1] = f"and {phrases[-1]}"
    return ", ".join(phrases)


def _describe_role_change(step: Step) -> Iterator[str]:
    before = step.before.node
    after = step.after.node
    if step.after.is_leader and not step.before.is_leader:
        yield "now has a majority, becomes the leader"
    elif step.before.is_leader and not step.after.is_leader:
        yield "steps down"
    elif isinstance(after.role, Candidate) and after.current_term > before.current_term:
        yield f"becomes a candidate for term {after.current_term}"
        yield "votes for itself"


def _describe_log_change(step: Step) -> Iterator[str]:
    kept_from = step.after.node.log.boundary.index
    removed = [
        entry for entry in step.before.entries if entry not in step.after.entries and entry.index > kept_from
    ]
    added = [entry for entry in step.after.entries if entry not in step.before.entries]
    if removed:
        yield f"{'deletes' if step.event.kind == 'receive' else 'loses'} {_list_entries(removed)}"
    if added:
        has_won = step.after.is_leader and not step.before.is_leader
        yield f"appends {'the no-op ' if has_won else ''}{_list_entries(added)}"


def _describe_messages(step: Step) -> Iterator[str]:
    """Describe the replies, and the entries that a leader sends."""
    request = step.event.argument.message if step.event.kind == "receive" else None
    log = step.before.node.log
    receivers_by_entries: dict[tuple[Entry, ...], list[str]] = {}
    for envelope in step.output.sent:
        match envelope.message, request:
            case RequestVoteReply(granted=granted), RequestVote(last_log_index=index, last_log_term=term):
                candidate = envelope.receiver
                own_end = f"{log.last_index}@{log.last_term}"
                yield f"sees that {candidate}'s log ends with {index}@{term} and its own with {own_end}"
                yield f"votes for {candidate}" if granted else "refuses"
            case AppendEntriesReply(match_index=index), _:
                yield f"acknowledges up to index {index}"
            case AppendEntriesRejection(), AppendEntries(prev_log_index=index, prev_log_term=term):
                yield f"rejects that, because it lacks {index}@{term}"
            case AppendEntries(entries=entries), _ if entries:
                receivers_by_entries.setdefault(entries, []).append(envelope.receiver)
    for entries, receivers in receivers_by_entries.items():
        yield f"sends {_list_entries(entries)} to {' and '.join(receivers)}"
    if step.event.kind == "read" and any(isinstance(sent.message, Heartbeat) for sent in step.output.sent):
        yield "sends heartbeats"
