"""How the command line shows jobs, and how it recognizes the tasks of Django among them."""

from __future__ import annotations

import json
import re
from dataclasses import asdict
from datetime import datetime
from urllib.parse import unquote

from raftkv import DeadLetter, DeadLetterGroup, JobInfo
from raftkv.cli.output import plain_columns, printable
from raftkv.client.encoding import encode_field

JOB_COLUMNS = ("job", "state", "priority", "attempts", "time", "worker", "error", "value")
LETTER_COLUMNS = ("dead letter", "time", "attempts", "error", "value")
GROUP_COLUMNS = ("jobs", "task", "error type", "example")
_PREVIEW_CHARACTERS = 60
_TASK_ID = re.compile(r"(.+)\.([0-9a-f]{24})", re.DOTALL)


def possible_ids(queue_name: str, given: str) -> list[str]:
    """Return the ids to try, in order. Django's id of a task is its queue, a dot, and its job's id."""
    match = _TASK_ID.fullmatch(given)
    return [given, match[2]] if match and unquote(queue_name).endswith(f".{match[1]}") else [given]


def job_document(job: JobInfo | DeadLetter) -> dict[str, object]:
    """Return all fields of a job, for JSON."""
    return {
        name: each.isoformat() if isinstance(each, datetime) else each
        for name, each in asdict(job).items()
        if name != "value"
    } | encode_field("value", job.value)


def job_row(job: JobInfo) -> list[str]:
    """Return the cells for ``JOB_COLUMNS``. The time of a running job is its start."""
    time = _time(job.started if job.state == "running" else job.time)
    numbers = str(job.priority), str(job.attempts)
    return [_line(job.id), job.state, *numbers, time, _line(job.worker), _line(job.error), _preview(job)]


def letter_row(letter: DeadLetter) -> list[str]:
    """Return the cells for ``LETTER_COLUMNS``."""
    return [_line(letter.id), _time(letter.time), str(letter.attempts), _line(letter.error), _preview(letter)]


def group_row(group: DeadLetterGroup) -> list[str]:
    """Return the cells for ``GROUP_COLUMNS``."""
    return [str(group.count), _line(group.task), _line(group.error_type), _line(group.example_id)]


def job_details(job: JobInfo) -> str:
    """Return a line for each field, with the whole value, and then the traceback."""
    fields = dict(zip(JOB_COLUMNS, job_row(job), strict=True))
    fields |= {"time": _time(job.time), "value": printable(job.value)}
    optional = {"started": _time(job.started), "task": _call(job)}
    fields |= {name: text for name, text in optional.items() if text}
    traceback = "\n".join(map(_line, job.traceback.splitlines()))
    return f"{plain_columns(list(fields.items()))}\n\n{traceback}".rstrip()


def _preview(job: JobInfo | DeadLetter) -> str:
    return _call(job) or printable(job.value[:_PREVIEW_CHARACTERS])


def _call(job: JobInfo | DeadLetter) -> str:
    """Return a task's name and the start of its arguments, or "" if the job isn't a task."""
    try:
        value = json.loads(job.value)
    except (ValueError, RecursionError):
        return ""
    match value:
        case {"task": str(task), "args": list(args), "kwargs": dict(kwargs)}:
            text = ", ".join([*map(repr, args), *(f"{name}={each!r}" for name, each in kwargs.items())])
            rest = "..." if len(text) > _PREVIEW_CHARACTERS else ""
            return _line(f"{task}({text[:_PREVIEW_CHARACTERS]}{rest})")
    return ""


def _time(time: datetime | None) -> str:
    return "" if time is None else time.isoformat(timespec="seconds")


def _line(text: str) -> str:
    return printable(text.encode(errors="backslashreplace"))
