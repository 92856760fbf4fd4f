"""A *frame*: everything that the page shows of a run, as JSON. ``dashboard/static/run.js`` draws it."""

from typing import Any

import msgspec

from raftkv.consensus import Envelope, messages
from raftkv.consensus.types import Entry, Index, NodeId
from raftkv.sim.explain.explanations import NodeView, format_entries, format_entry
from raftkv.sim.explain.lockstep import DiskWrite
from raftkv.sim.explain.runs import NEXT, SKIP, Run, RunError, Setup, replay

# Only leases and handovers use these.
_OMITTED_FIELDS = {"time_term", "time_ms", "transfer", "unhealthy_reason", "is_slow"}


def build_frame(setup: Setup, actions: tuple[str, ...]) -> dict[str, Any]:
    """Replay a run, and describe its state. ``actions`` in the result are those that are possible next.

    ``same_as_next`` has those that ``next`` would perform, each with the action that a lesson takes for it.

    Raises ``RunError``, and ``InvariantViolation`` for a bug.
    """
    run = replay(setup, actions)
    cluster = run.cluster
    nodes = [_describe_node(run, name) for name in cluster.disks]
    stored = {entry["text"] for node in nodes for entry in (*node["log"], *node["disk"]["log"])}
    frame = {
        "sentence": run.explanation.sentence,
        "rule": run.explanation.rule._asdict(),
        "delivered": run.delivered and {"from": run.delivered.sender, "to": run.delivered.receiver},
        "nodes": nodes,
        "pending": [{"label": label, **_describe_pending(item)} for item, label in run.label_pending()],
        "cuts": sorted(map(sorted, cluster.cut_links)),
        "writes": [
            {
                "text": format_entry(write.entry),
                "node": write.node,
                "answer": write.answer,
                "is_in_a_log": format_entry(write.entry) in stored,
            }
            for write in run.writes
        ],
    }
    possible_actions = list(run.list_actions())
    try:
        run.perform(NEXT)
    except RunError:
        return {**frame, "actions": possible_actions, "same_as_next": {}}
    return {**frame, "actions": [NEXT, *possible_actions], "same_as_next": _match_events(run.events)}


def _match_events(events: list[str]) -> dict[str, str]:
    """Return which of the events of one ``next`` a student can cause by hand, without leaving a lesson."""
    *skipped, last = events
    matches = {} if any(event.startswith("timer") for event in skipped) else {last: NEXT}
    if skipped and skipped[0].startswith("deliver"):
        matches[skipped[0]] = SKIP
    return matches


def _describe_node(run: Run, name: NodeId) -> dict[str, Any]:
    disk = run.cluster.disks[name]
    node = run.cluster.nodes.get(name)
    entries = disk.entries if node is None else node.log.slice(Index(1))
    commit_index = 0 if node is None else node.commit_index
    log = [
        {
            "term": entry.term,
            "text": format_entry(entry),
            "is_on_disk": disk.entries[entry.index - 1 : entry.index] == [entry],
            "is_committed": entry.index <= commit_index,
        }
        for entry in entries
    ]
    stored = {
        "term": disk.hard_state.current_term,
        "vote": disk.hard_state.voted_for,
        "log": [
            {"term": entry.term, "text": format_entry(entry), "is_on_disk": True} for entry in disk.entries
        ],
    }
    if node is None:
        return {"name": name, "role": "down", **stored, "log": log, "disk": stored}
    view = NodeView.capture(node)
    # A node applies its entries in the turn in which it learns that they are committed.
    applied = [format_entry(entry) for entry in entries[:commit_index] if entry.data]
    timer_ms = run.cluster.get_timer_ms(name)
    return {
        "name": name,
        "role": view.role,
        "term": view.term,
        "vote": view.vote,
        "log": log,
        "disk": stored,
        "applied": applied[-1] if applied else None,
        "timer_ms": round(timer_ms),
        "timer_share": min(1, timer_ms / node.timing.election_timeout_max_ms),
    }


def _describe_pending(item: Envelope | DiskWrite) -> dict[str, Any]:
    if isinstance(item, Envelope):
        fields = {"term": item.term, **msgspec.structs.asdict(item.message)}  # type: ignore[arg-type]
        shown = [
            f"{name}={_format_field(value)}" for name, value in fields.items() if name not in _OMITTED_FIELDS
        ]
        return {
            "from": item.sender,
            "to": item.receiver,
            "type": type(item.message).__name__,
            "fields": shown,
        }
    write = item.ready.write
    assert write is not None
    shown = [format_entries(write.entries)] if write.entries else []
    if (state := write.hard_state) is not None:
        shown += [f"term={state.current_term}", f"vote={state.voted_for or 'none'}"]
    return {"node": item.node, "fields": shown}


def _format_field(value: object) -> str:
    match value:
        case bool():
            return "yes" if value else "no"
        case tuple():
            return f"[{', '.join(map(_format_field, value))}]"
        case Entry():
            return format_entry(value)
        case messages.Vote():
            return f"{value.leader} (log ends at entry {value.last_log_index} of term {value.last_log_term})"
    return str(value)
