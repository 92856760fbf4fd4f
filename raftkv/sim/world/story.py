"""The data model and JSON format of recorded traces: human-readable timelines of simulation runs.

``explain/diagram.py`` draws a trace with one *lane* (column) per node, process or service.
``raftkv compare``, ``raftkv simulate`` and ``raftkv.testing.simulate`` all use the same file format:
``{"format": "raftkv-trace/1", "stories": [...]}``. Each *story* has the fields of a ``RecordedTrace``.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal

import msgspec

from raftkv.base.json_fields import load_json

FORMAT = "raftkv-trace/1"

LaneState = Literal["", "running", "paused", "down", "finished"]


@dataclass(frozen=True, slots=True)
class NodeLogSummary:
    """A summary of a node's log: each entry's term, and how many entries the node knows are committed."""

    terms: tuple[int, ...]
    committed: int
    # Whether the node is the leader.
    leads: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class NodeSummary:
    """A running node's part in elections."""

    # As in a node's status, or "learner" for a follower that isn't a voter.
    role: str
    term: int
    # The node that a "looking" Zab node votes for. Otherwise "".
    vote: str = ""


@dataclass(frozen=True, slots=True)
class ClusterSummary:
    """The running nodes by name, and the links that are cut, as (sender, receiver)."""

    nodes: Mapping[str, NodeSummary]
    cuts: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class StoryEvent:
    """One step of a recorded trace: a request, the replies to it, or a local event.

    - A request from ``node``: ``others`` maps each receiver to None.
    - Replies to ``node``: ``others`` maps each sender to True (accepted) or False (rejected).
    - A local event at ``node``, such as a crash: ``others`` is empty. If ``node`` is empty too, the event
      concerns no particular node.
    """

    at_ms: int
    node: str
    text: str

    # The logs of all live nodes, if the trace includes logs.
    logs: Mapping[str, NodeLogSummary] = field(default_factory=dict)

    # The name of the protocol message, or "" if there is none.
    message: str = ""
    others: Mapping[str, bool | None] = field(default_factory=dict)

    # The new state of ``node``, or "" if it is unchanged.
    state: LaneState = ""

    # The cluster at this step, or None if it is unchanged or wasn't recorded.
    cluster: ClusterSummary | None = None


@dataclass(slots=True)
class RecordedTrace:
    """The recorded events (``steps``) and the result of one simulated run."""

    title: str = ""

    # The names of the nodes, processes and services, from left to right.
    lanes: list[str] = field(default_factory=list)
    steps: list[StoryEvent] = field(default_factory=list)
    # Each node's log at the start and at the end of the trace. Empty if the trace doesn't include logs.
    first_logs: Mapping[str, NodeLogSummary] = field(default_factory=dict)
    last_logs: Mapping[str, NodeLogSummary] = field(default_factory=dict)

    # The number of steps omitted as repetitions.
    omitted_steps: int = 0

    # A description of the run's failure, or "" if there was none.
    failure: str = ""
    end_ms: int = 0

    # The situation before the first step, in words and as data. A trace file may lack both.
    caption: str = ""
    first_cluster: ClusterSummary | None = None


def encode_traces(traces: Iterable[RecordedTrace]) -> str:
    """Encode ``traces`` as the contents of a trace file."""
    return json.dumps({"format": FORMAT, "stories": [_encode_story(trace) for trace in traces]}) + "\n"


def decode_traces(data: bytes) -> list[RecordedTrace]:
    """Decode a trace file, ignoring unknown fields. Raise ValueError if it is invalid."""
    try:
        document = load_json(data)
        if document["format"] != FORMAT:
            raise ValueError(f"its format is {document['format']!r}, not {FORMAT!r}")
        return [_decode_story(fields) for fields in document["stories"]]
    except KeyError as error:
        raise ValueError(f"the field {error} is missing") from None
    except (TypeError, RecursionError) as error:
        raise ValueError(f"a field has the wrong type: {error}") from None


def _encode_story(trace: RecordedTrace) -> dict[str, Any]:
    """Convert a trace to JSON fields. Omit unchanged clusters, which would make up most of the file."""
    steps = []
    cluster = trace.first_cluster
    for step in trace.steps:
        steps.append(replace(step, cluster=None) if step.cluster == cluster else step)
        cluster = step.cluster or cluster
    return asdict(replace(trace, steps=steps))


def _decode_story(fields: Any) -> RecordedTrace:
    trace = msgspec.convert(fields, RecordedTrace)
    if unknown := {name for step in trace.steps for name in (step.node, *step.others)} - {"", *trace.lanes}:
        raise ValueError(f"there is no lane for {min(unknown)!r}")
    return trace
