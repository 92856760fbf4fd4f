"""The result types for what has happened to jobs, which the nodes derive from the key history."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.encoding import decode_bytes_field, decode_key
from raftkv.client.queues.calls import QueueApiClient
from raftkv.client.requests import Request, build_query
from raftkv.protocol.queues import MAX_STORIES_PER_REQUEST, AttemptResult, JobOutcome


@dataclass(frozen=True, slots=True)
class JobAttempt:
    """One delivery of a job, as the key history has it. Times are in UTC, and None if unknown.

    Attributes:
        number: The ``attempt`` that the worker saw. After a release, the next attempt has the same number.
        result: ``running``, ``done``, ``failed``, ``released``, ``crashed``, ``lease_ended``, ``cancelled``,
            ``replaced``, ``deleted`` or ``unknown``.
        worker: The worker, as ``host:pid``. Empty if unknown.
        due: Since when the job was ready for this attempt, after any delay or backoff.
        started: When the job was claimed for the worker.
        ended: When the cluster learned of the result. None while the attempt runs.
        error: The stored error, as one line, or empty.
        traceback: The end of its traceback, or empty.
    """

    number: int
    result: AttemptResult
    worker: str
    due: datetime | None
    started: datetime | None
    ended: datetime | None
    error: str
    traceback: str

    @property
    def duration_s(self) -> float | None:
        """The seconds from ``started`` to ``ended``, or None without either."""
        if self.started is None or self.ended is None:
            return None
        return (self.ended - self.started).total_seconds()


@dataclass(frozen=True, slots=True)
class JobStory:
    """What has happened to a job: its attempts and its outcome. Times are in UTC, and None if unknown.

    Attributes:
        id: The id of the job.
        outcome: ``done``, ``dead``, ``cancelled``, ``replaced``, ``deleted`` (outside the queue's API) or
            ``unknown``. None while the job is queued or running.
        enqueued: When the job was added.
        ended: When it left the queue.
        attempts: Up to 25 of its latest attempts, oldest first.
        has_all_attempts: False if earlier attempts may be missing.
        value: The payload, once the job has ended. None if the history lacks it.
    """

    id: str
    outcome: JobOutcome | None
    enqueued: datetime | None
    ended: datetime | None
    attempts: tuple[JobAttempt, ...]
    has_all_attempts: bool
    value: bytes | None


@dataclass(frozen=True, slots=True)
class FinishedJobs:
    """A page of a queue's finished jobs.

    Attributes:
        stories: The jobs, newest first.
        cursor: Pass it to ``finished_jobs`` for older jobs. None at the end of the history.
        since: Jobs that finished before this time, in UTC, may be missing. None if there is no such limit.
    """

    stories: tuple[JobStory, ...]
    cursor: str | None
    since: datetime | None


async def fetch_stories(
    api: QueueApiClient, job_id: str, limit: int, timeout: Duration | None
) -> tuple[JobStory, ...]:
    request = Request("GET", f"{api.build_job_path(job_id)}/stories", build_query(limit=limit))
    document = await api.send(request, timeout)
    return tuple(map(_parse_story, document["stories"]))


async def fetch_finished_jobs(
    api: QueueApiClient, limit: int, cursor: str | None, timeout: Duration | None
) -> FinishedJobs:
    """Request pages until there are ``limit`` jobs, or the history ends."""
    stories: list[JobStory] = []
    while True:
        page_limit = min(MAX_STORIES_PER_REQUEST, limit - len(stories))
        page = await api.send(
            Request("GET", "/finished", build_query(limit=page_limit, cursor=cursor)), timeout
        )
        stories += map(_parse_story, page["stories"])
        cursor = page["cursor"]
        if cursor is None or len(stories) == limit:
            return FinishedJobs(tuple(stories), cursor, _parse_time(page["since"]))


def _parse_story(document: Mapping[str, Any]) -> JobStory:
    has_value = "value" in document or "value_base64" in document
    return JobStory(
        id=decode_key(decode_bytes_field(document, "id")),
        outcome=document["outcome"],
        enqueued=_parse_time(document["enqueued"]),
        ended=_parse_time(document["ended"]),
        attempts=tuple(map(_parse_attempt, document["attempts"])),
        has_all_attempts=document["has_all_attempts"],
        value=decode_bytes_field(document, "value") if has_value else None,
    )


def _parse_attempt(document: Mapping[str, Any]) -> JobAttempt:
    return JobAttempt(
        number=document["number"],
        result=document["result"],
        worker=document["worker"],
        due=_parse_time(document["due"]),
        started=_parse_time(document["started"]),
        ended=_parse_time(document["ended"]),
        error=document["error"],
        traceback=document["traceback"],
    )


def _parse_time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
