"""Table and JSON formatting of queue jobs, including recognition of Django tasks and their ids.

A *task* is a job whose value is a function call in JSON. A *dead letter* is a failed job that is no longer
retried automatically.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict
from datetime import datetime
from urllib.parse import unquote

from raftkv import DeadLetter, DeadLetterGroup, JobInfo
from raftkv.cli.output import escape_bytes, format_columns
from raftkv.client.encoding import encode_bytes_field

JOB_COLUMNS = ("job", "state", "priority", "attempts", "time", "worker", "error", "value")
DEAD_LETTER_COLUMNS = ("dead letter", "time", "attempts", "error", "value")
DEAD_LETTER_GROUP_COLUMNS = ("jobs", "task", "error type", "example")
_PREVIEW_CHARACTERS = 60
_TASK_ID_PATTERN = re.compile(r"(?P<queue>.+)\.(?P<job_id>[0-9a-f]{24})", re.DOTALL)


def list_possible_job_ids(queue_name: str, job_or_task_id: str) -> list[str]:
    """Return the job ids that a user-supplied id may refer to, in lookup order.

    A Django task id has the form ``<queue>.<job id>``, where ``<queue>`` is Django's name for the queue.
    raftkv's ``queue_name`` is that name, percent-encoded and prefixed with a namespace.
    """
    match = _TASK_ID_PATTERN.fullmatch(job_or_task_id)
    if match and unquote(queue_name).endswith(f".{match['queue']}"):
        return [job_or_task_id, match["job_id"]]
    return [job_or_task_id]


def job_to_json(job: JobInfo | DeadLetter) -> dict[str, object]:
    """Return all fields of a job as a JSON-serializable dict."""
    return {
        name: value.isoformat() if isinstance(value, datetime) else value
        for name, value in asdict(job).items()
        if name != "value"
    } | encode_bytes_field("value", job.value)


def format_job_row(job: JobInfo) -> list[str]:
    """Return the cells for ``JOB_COLUMNS``. For a running job, the time column shows its start time."""
    time = _format_time(job.started if job.state == "running" else job.time)
    return [
        _escape_text(job.id),
        job.state,
        str(job.priority),
        str(job.attempts),
        time,
        _escape_text(job.worker),
        _escape_text(job.error),
        _format_value_preview(job),
    ]


def format_dead_letter_row(letter: DeadLetter) -> list[str]:
    """Return the cells for ``DEAD_LETTER_COLUMNS``."""
    return [
        _escape_text(letter.id),
        _format_time(letter.time),
        str(letter.attempts),
        _escape_text(letter.error),
        _format_value_preview(letter),
    ]


def format_dead_letter_group_row(group: DeadLetterGroup) -> list[str]:
    """Return the cells for ``DEAD_LETTER_GROUP_COLUMNS``."""
    return [
        str(group.count),
        _escape_text(group.task),
        _escape_text(group.error_type),
        _escape_text(group.example_id),
    ]


def format_job_details(job: JobInfo) -> str:
    """Format a job with one line per field, including the full value, followed by the traceback."""
    fields = dict(zip(JOB_COLUMNS, format_job_row(job), strict=True))
    fields |= {"time": _format_time(job.time), "value": escape_bytes(job.value)}
    optional = {"started": _format_time(job.started), "task": _format_task_call(job)}
    fields |= {name: text for name, text in optional.items() if text}
    traceback = "\n".join(map(_escape_text, job.traceback.splitlines()))
    return f"{format_columns(list(fields.items()))}\n\n{traceback}".rstrip()


def _format_value_preview(job: JobInfo | DeadLetter) -> str:
    return _format_task_call(job) or escape_bytes(job.value[:_PREVIEW_CHARACTERS])


def _format_task_call(job: JobInfo | DeadLetter) -> str:
    """Format a task as ``name(arguments)``, truncating long arguments. Return "" if the job isn't a task."""
    try:
        value = json.loads(job.value)
    except (ValueError, RecursionError):
        return ""
    match value:
        case {"task": str(task), "args": list(args), "kwargs": dict(kwargs)}:
            arguments = ", ".join(
                [*map(repr, args), *(f"{name}={argument!r}" for name, argument in kwargs.items())]
            )
            ellipsis = "..." if len(arguments) > _PREVIEW_CHARACTERS else ""
            return _escape_text(f"{task}({arguments[:_PREVIEW_CHARACTERS]}{ellipsis})")
    return ""


def _format_time(time: datetime | None) -> str:
    return "" if time is None else time.isoformat(timespec="seconds")


def _escape_text(text: str) -> str:
    return escape_bytes(text.encode(errors="backslashreplace"))
