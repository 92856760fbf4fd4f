"""Table and JSON formatting of queue jobs, including recognition of Django tasks and their ids.

A *task* is a job whose value is a function call in JSON. A *dead letter* is a failed job that is no longer
retried automatically.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime
from urllib.parse import unquote

from raftkv import DeadLetter, DeadLetterGroup, JobAttempt, JobInfo, JobStory
from raftkv.base.text import format_duration
from raftkv.cli.output import (
    PREVIEW_CHARACTERS,
    escape_bytes,
    escape_control_characters,
    escape_text,
    format_columns,
    format_value_preview,
    is_stdout_terminal,
)
from raftkv.client.encoding import encode_bytes_field
from raftkv.client.queues.calls import DeadLetterId

JOB_COLUMNS = ("job", "state", "priority", "attempts", "time", "worker", "error", "value")
DEAD_LETTER_COLUMNS = ("dead letter", "time", "attempts", "error", "value")
DEAD_LETTER_GROUP_COLUMNS = ("jobs", "task", "error type", "example")
FINISHED_JOB_COLUMNS = ("job", "outcome", "enqueued", "ended", "attempts", "worker", "last error", "value")
_ATTEMPT_COLUMNS = ("ATTEMPT", "DUE", "WAITED", "STARTED", "DURATION", "WORKER", "RESULT", "ERROR")
_TASK_METADATA_FIELDS = {"queue", "priority", "run_after", "enqueued_at"}
_TASK_ID_PATTERN = re.compile(r"(?P<queue>.+)\.(?P<job_id>[0-9a-f]{24})", re.DOTALL)
_OWN_ID_PATTERN = re.compile(r".+\.dead-[0-9]+", re.DOTALL)


def list_possible_job_ids(queue_name: str, job_or_task_id: str) -> list[str]:
    """Return the job ids that a user-supplied id may refer to, in lookup order.

    A Django task id has the form ``<queue>.<job id>``, where ``<queue>`` is Django's name for the queue.
    raftkv's ``queue_name`` is that name, percent-encoded and prefixed with a namespace.
    """
    match = _TASK_ID_PATTERN.fullmatch(job_or_task_id)
    if match and unquote(queue_name).endswith(f".{match['queue']}"):
        return [job_or_task_id, match["job_id"]]
    return [job_or_task_id]


def _choose_listed_id(job_id: str) -> str:
    """Return the id to print. A dead letter is listed by its own id, which a new job doesn't take over."""
    if isinstance(job_id, DeadLetterId) and not _OWN_ID_PATTERN.fullmatch(job_id):
        return job_id.letter
    return job_id


def job_to_json(job: JobInfo | DeadLetter) -> dict[str, object]:
    """Return all fields of a job as a JSON-serializable dict. ``job_id`` is the id that workers see."""
    ids = {"id": _choose_listed_id(job.id), "job_id": job.id}
    return asdict(job, dict_factory=_build_json_fields) | ids | encode_bytes_field("value", job.value)


def dead_letter_group_to_json(group: DeadLetterGroup) -> dict[str, object]:
    return asdict(group) | {"example_id": _choose_listed_id(group.example_id)}


def format_job_row(job: JobInfo) -> list[str]:
    """Return the cells for ``JOB_COLUMNS``. For a running job, the time column shows its start time."""
    time = _format_time(job.started if job.state == "running" else job.time)
    return [
        escape_text(_choose_listed_id(job.id)),
        job.state,
        str(job.priority),
        str(job.attempts),
        time,
        escape_text(job.worker),
        escape_text(job.error),
        _format_job_value(job.value),
    ]


def format_dead_letter_row(letter: DeadLetter) -> list[str]:
    """Return the cells for ``DEAD_LETTER_COLUMNS``."""
    return [
        escape_text(_choose_listed_id(letter.id)),
        _format_time(letter.time),
        str(letter.attempts),
        escape_text(letter.error),
        _format_job_value(letter.value),
    ]


def format_dead_letter_group_row(group: DeadLetterGroup) -> list[str]:
    """Return the cells for ``DEAD_LETTER_GROUP_COLUMNS``."""
    return [
        str(group.count),
        escape_text(group.task),
        escape_text(group.error_type),
        escape_text(_choose_listed_id(group.example_id)),
    ]


def format_finished_job_row(story: JobStory) -> list[str]:
    """Return the cells for ``FINISHED_JOB_COLUMNS``, with the last worker and the last error."""
    errors = [attempt.error for attempt in story.attempts if attempt.error]
    return [
        escape_text(story.id),
        story.outcome or "",
        _format_time(story.enqueued),
        _format_time(story.ended),
        str(story.attempts[-1].number) if story.attempts else "",
        escape_text(story.attempts[-1].worker) if story.attempts else "",
        escape_text(errors[-1]) if errors else "",
        _format_job_value(story.value or b""),
    ]


def story_to_json(story: JobStory) -> dict[str, object]:
    """Return all fields of a story as a JSON-serializable dict."""
    document = asdict(story, dict_factory=_build_json_fields)
    return document | ({"value": None} if story.value is None else encode_bytes_field("value", story.value))


def format_job_details(job: JobInfo, stories: Sequence[JobStory]) -> str:
    """Format a job with one line per field, including the full value, its attempts and its traceback.

    ``stories`` are those of its id, newest first.
    """
    fields = dict(zip(JOB_COLUMNS, format_job_row(job), strict=True))
    fields |= {"time": _format_time(job.time), "value": escape_bytes(job.value)}
    optional = {"started": _format_time(job.started), "task": _format_task_call(job.value)}

    # The job may have ended since it was read, and a dead letter's id may have been used again.
    own_outcome = "dead" if job.state == "dead" else None
    attempts = ""
    if stories and stories[0].outcome == own_outcome:
        optional["enqueued"] = _format_time(stories[0].enqueued)
        attempts = _format_attempts(stories[0])
        stories = stories[1:]
    fields |= {name: text for name, text in optional.items() if text}
    details = format_columns(list(fields.items()))
    return _join_sections(details, attempts, _format_traceback(job.traceback), _format_other_jobs(stories))


def format_stories(stories: Sequence[JobStory]) -> str:
    """Format the newest story with its full value and last traceback, followed by the others."""
    story, *others = stories
    fields = {"job": escape_text(story.id), **_format_story_fields(story)}
    if story.value is not None:
        fields["value"] = escape_bytes(story.value)
        if task := _format_task_call(story.value):
            fields["task"] = task
    tracebacks = [
        f"The error of attempt {attempt.number}:\n{_format_traceback(attempt.traceback)}"
        for attempt in story.attempts
        if attempt.traceback
    ]
    return _join_sections(
        format_columns(list(fields.items())),
        _format_attempts(story),
        tracebacks[-1] if tracebacks else "",
        _format_other_jobs(others),
    )


def _format_story_fields(story: JobStory) -> dict[str, str]:
    return {
        "outcome": story.outcome or "",
        "enqueued": _format_time(story.enqueued),
        "ended": _format_time(story.ended),
    }


def _format_other_jobs(stories: Sequence[JobStory]) -> str:
    sections = []
    for story in stories:
        fields = _format_story_fields(story) | {"value": _format_job_value(story.value or b"")}
        sections += [
            f"Another job with this id:\n{format_columns(list(fields.items()))}",
            _format_attempts(story),
        ]
    return _join_sections(*sections)


def _format_attempts(story: JobStory) -> str:
    lines = []
    if story.attempts:
        lines.append(format_columns([_ATTEMPT_COLUMNS, *map(_format_attempt_row, story.attempts)]))
    if not story.has_all_attempts and story.outcome != "unknown":
        lines.append("Earlier attempts may be missing.")
    return "\n".join(lines)


def _format_attempt_row(attempt: JobAttempt) -> list[str]:
    return [
        str(attempt.number),
        _format_time(attempt.due),
        _format_interval(attempt.due, attempt.started),
        _format_time(attempt.started),
        _format_interval(attempt.started, attempt.ended),
        escape_text(attempt.worker),
        attempt.result,
        escape_text(attempt.error),
    ]


def _format_interval(start: datetime | None, end: datetime | None) -> str:
    if start is None or end is None:
        return ""
    # The nodes' clocks differ slightly.
    return format_duration(max(0, (end - start).total_seconds() * 1000))


def _format_traceback(traceback: str) -> str:
    return "\n".join(map(escape_text, traceback.splitlines()))


def _join_sections(*sections: str) -> str:
    return "\n\n".join(filter(None, sections)).rstrip()


def _build_json_fields(fields: list[tuple[str, object]]) -> dict[str, object]:
    """Convert the times to text, and omit the value, which may not be UTF-8."""
    return {
        name: value.isoformat() if isinstance(value, datetime) else value
        for name, value in fields
        if name != "value"
    }


def _format_job_value(payload: bytes) -> str:
    return _format_task_call(payload) or format_value_preview(payload)


def _format_task_call(payload: bytes) -> str:
    """Format a task as ``name(arguments)``, truncated on a terminal. Return "" if the job isn't a task."""
    try:
        value = json.loads(payload)
    except ValueError, RecursionError:
        return ""
    match value:
        case {"task": str(task), "args": list(args), "kwargs": dict(kwargs), **others}:
            if not (is_stdout_terminal() or others.keys() <= _TASK_METADATA_FIELDS):
                # The call would omit an application's own fields.
                return ""
            arguments = ", ".join(
                [*map(repr, args), *(f"{name}={argument!r}" for name, argument in kwargs.items())]
            )
            if is_stdout_terminal() and len(arguments) > PREVIEW_CHARACTERS:
                arguments = f"{arguments[:PREVIEW_CHARACTERS]}..."
            # ``repr`` has escaped the arguments' values.
            return f"{escape_text(task)}({escape_control_characters(arguments)})"
    return ""


def _format_time(time: datetime | None) -> str:
    return "" if time is None else time.isoformat(timespec="seconds")
