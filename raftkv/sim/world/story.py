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
State = Literal["", "running", "paused", "down", "finished"]


@dataclass(frozen=True, slots=True)
class LogView:
    """The term of each entry in a node's log, and how many of them it knows to be committed."""

    terms: tuple[int, ...]
    committed: int
    leads: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class StoryStep:
    """A request of ``node`` to ``others`` (None), or their replies: accepted (True) or rejected (False).
    Without ``others``, it is an event of ``node``; "": of none in particular.
    """

    at_ms: int
    node: str
    text: str
    logs: Mapping[str, LogView] = field(default_factory=dict)  # of all living nodes, if the story shows logs
    message: str = ""  # its name in the protocol
    others: Mapping[str, bool | None] = field(default_factory=dict)
    state: State = ""  # of ``node`` from now on; "": as before


@dataclass(slots=True)
class Story:
    title: str = ""
    lanes: list[str] = field(default_factory=list)  # nodes, processes and services, from left to right
    steps: list[StoryStep] = field(default_factory=list)
    first_logs: Mapping[str, LogView] = field(default_factory=dict)
    last_logs: Mapping[str, LogView] = field(default_factory=dict)
    omitted_steps: int = 0  # that repeat others
    failure: str = ""  # what is wrong in the end
    end_ms: int = 0


def encode_stories(stories: Iterable[Story]) -> str:
    """The content of a trace file."""
    return json.dumps({"format": FORMAT, "stories": [asdict(story) for story in stories]}) + "\n"


def decode_stories(data: bytes) -> list[Story]:
    """The inverse. Unknown fields are ignored. Raises ValueError."""
    try:
        document = json.loads(data)
        if document["format"] != FORMAT:
            raise ValueError(f"its format is {document['format']!r}, not {FORMAT!r}")
        return [_story(each) for each in document["stories"]]
    except KeyError as error:
        raise ValueError(f"the field {error} is missing") from None
    except (TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"a field has the wrong type: {error}") from None


def _story(fields: Any) -> Story:
    lanes = [_typed(lane, str) for lane in fields["lanes"]]
    steps = [_step(each) for each in fields["steps"]]
    if unknown := {name for step in steps for name in (step.node, *step.others)} - {"", *lanes}:
        raise ValueError(f"there is no lane for {min(unknown)!r}")
    return Story(
        title=_typed(fields["title"], str),
        lanes=lanes,
        steps=steps,
        first_logs=_logs(fields["first_logs"]),
        last_logs=_logs(fields["last_logs"]),
        omitted_steps=_typed(fields["omitted_steps"], int),
        failure=_typed(fields["failure"], str),
        end_ms=_typed(fields["end_ms"], int),
    )


def _step(fields: Any) -> StoryStep:
    texts: dict[str, Any] = {name: _typed(fields[name], str) for name in ("node", "text", "message", "state")}
    others = _typed(fields["others"], dict)
    return StoryStep(_typed(fields["at_ms"], int), logs=_logs(fields["logs"]), others=others, **texts)


def _logs(logs: Any) -> dict[str, LogView]:
    return {
        node: LogView(tuple(log["terms"]), _typed(log["committed"], int), bool(log.get("leads")))
        for node, log in logs.items()
    }


def _typed(value: object, kind: type[T]) -> T:
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}, got {value!r:.40}")
    return value
