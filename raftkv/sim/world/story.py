"""A story: what happened in a simulation, step by step, for people to read. ``diagram.py`` draws it.

``raftkv compare``, ``raftkv simulate`` and ``raftkv.testing.simulate`` all tell stories, and record them in
the same kind of file (docs/internals/simulator.md).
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
class LogView:
    """The term of each entry in a node's log, and how many of them it knows to be committed."""

    terms: tuple[int, ...]
    committed: int
    leads: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class StoryStep:
    """One step of a story: a request, the replies to it, or an event.

    For a request of ``node`` to ``others``, their values are None. For their replies, the values are True
    (accepted) or False (rejected). Without ``others``, the step is an event of ``node``, or of no node in
    particular if ``node`` is empty.
    """

    at_ms: int
    node: str
    text: str

    # If the story shows logs, these are the logs of all living nodes.
    logs: Mapping[str, LogView] = field(default_factory=dict)

    # This is the message's name in the protocol.
    message: str = ""
    others: Mapping[str, bool | None] = field(default_factory=dict)

    # This is the state of ``node`` from now on. It is empty if the state doesn't change.
    state: LaneState = ""


@dataclass(slots=True)
class Story:
    title: str = ""

    # The lanes are the nodes, processes and services, from left to right.
    lanes: list[str] = field(default_factory=list)
    steps: list[StoryStep] = field(default_factory=list)
    first_logs: Mapping[str, LogView] = field(default_factory=dict)
    last_logs: Mapping[str, LogView] = field(default_factory=dict)

    # This many steps were omitted, because they repeat others.
    omitted_steps: int = 0

    # This says what is wrong in the end, if anything is.
    failure: str = ""
    end_ms: int = 0


def encode_stories(stories: Iterable[Story]) -> str:
    """Returns the content of a trace file."""
    return json.dumps({"format": FORMAT, "stories": [asdict(story) for story in stories]}) + "\n"


def decode_stories(data: bytes) -> list[Story]:
    """Returns the stories in a trace file. Unknown fields are ignored. Raises ValueError."""
    try:
        document = json.loads(data)
        if document["format"] != FORMAT:
            raise ValueError(f"its format is {document['format']!r}, not {FORMAT!r}")
        return [_decode_story(each) for each in document["stories"]]
    except KeyError as error:
        raise ValueError(f"the field {error} is missing") from None
    except (TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"a field has the wrong type: {error}") from None


def _decode_story(fields: Any) -> Story:
    lanes = [_require_type(lane, str) for lane in fields["lanes"]]
    steps = [_decode_step(each) for each in fields["steps"]]
    if unknown := {name for step in steps for name in (step.node, *step.others)} - {"", *lanes}:
        raise ValueError(f"there is no lane for {min(unknown)!r}")
    return Story(
        title=_require_type(fields["title"], str),
        lanes=lanes,
        steps=steps,
        first_logs=_decode_logs(fields["first_logs"]),
        last_logs=_decode_logs(fields["last_logs"]),
        omitted_steps=_require_type(fields["omitted_steps"], int),
        failure=_require_type(fields["failure"], str),
        end_ms=_require_type(fields["end_ms"], int),
    )


def _decode_step(fields: Any) -> StoryStep:
    texts: dict[str, Any] = {
        name: _require_type(fields[name], str) for name in ("node", "text", "message", "state")
    }
    others = _require_type(fields["others"], dict)
    return StoryStep(
        _require_type(fields["at_ms"], int), logs=_decode_logs(fields["logs"]), others=others, **texts
    )


def _decode_logs(logs: Any) -> dict[str, LogView]:
    return {
        node: LogView(tuple(log["terms"]), _require_type(log["committed"], int), bool(log.get("leads")))
        for node, log in logs.items()
    }


def _require_type(value: object, kind: type[T]) -> T:
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}, got {value!r:.40}")
    return value
