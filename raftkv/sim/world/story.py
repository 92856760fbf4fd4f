"""The data model and JSON format of recorded traces: human-readable timelines of simulation runs.

``explain/diagram.py`` draws a trace with one *lane* (column) per node, process or service.
``raftkv compare``, ``raftkv simulate`` and ``raftkv.testing.simulate`` all use the same file format
(docs/internals/simulator.md), in which a trace is called a *story*.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal, TypeVar

FORMAT = "raftkv-trace/1"

T = TypeVar("T")
LaneState = Literal["", "running", "paused", "down", "finished"]


@dataclass(frozen=True, slots=True)
class NodeLogSummary:
    """A summary of a node's log: each entry's term, and how many entries the node knows are committed."""

    terms: tuple[int, ...]
    committed: int
    # Whether the node is the leader.
    leads: bool = field(default=False, compare=False)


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


def encode_traces(traces: Iterable[RecordedTrace]) -> str:
    """Encode ``traces`` as the contents of a trace file."""
    return json.dumps({"format": FORMAT, "stories": [asdict(trace) for trace in traces]}) + "\n"


def decode_traces(data: bytes) -> list[RecordedTrace]:
    """Decode a trace file, ignoring unknown fields. Raise ValueError if it is invalid."""
    try:
        document = json.loads(data)
        if document["format"] != FORMAT:
            raise ValueError(f"its format is {document['format']!r}, not {FORMAT!r}")
        return [_decode_story(fields) for fields in document["stories"]]
    except KeyError as error:
        raise ValueError(f"the field {error} is missing") from None
    except (TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"a field has the wrong type: {error}") from None


def _decode_story(fields: Any) -> RecordedTrace:
    lanes = [_require_type(lane, str) for lane in fields["lanes"]]
    steps = [_decode_event(step) for step in fields["steps"]]
    if unknown := {name for step in steps for name in (step.node, *step.others)} - {"", *lanes}:
        raise ValueError(f"there is no lane for {min(unknown)!r}")
    return RecordedTrace(
        title=_require_type(fields["title"], str),
        lanes=lanes,
        steps=steps,
        first_logs=_decode_logs(fields["first_logs"]),
        last_logs=_decode_logs(fields["last_logs"]),
        omitted_steps=_require_type(fields["omitted_steps"], int),
        failure=_require_type(fields["failure"], str),
        end_ms=_require_type(fields["end_ms"], int),
    )


def _decode_event(fields: Any) -> StoryEvent:
    string_fields: dict[str, Any] = {
        name: _require_type(fields[name], str) for name in ("node", "text", "message", "state")
    }
    others = _require_type(fields["others"], dict)
    return StoryEvent(
        _require_type(fields["at_ms"], int), logs=_decode_logs(fields["logs"]), others=others, **string_fields
    )


def _decode_logs(logs: Any) -> dict[str, NodeLogSummary]:
    return {
        node: NodeLogSummary(
            tuple(log["terms"]), _require_type(log["committed"], int), bool(log.get("leads"))
        )
        for node, log in logs.items()
    }


def _require_type(value: object, expected_type: type[T]) -> T:
    if not isinstance(value, expected_type):
        raise TypeError(f"expected {expected_type.__name__}, got {value!r:.40}")
    return value
