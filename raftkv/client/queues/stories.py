"""The result types for what has happened to jobs, which the nodes derive from the key history.

| outcome | the job was |
|---|---|
| ``done`` | acknowledged |
| ``dead`` | made a dead letter, which may have been retried or deleted since |
| ``cancelled`` | removed by ``cancel`` or ``clear`` |
| ``replaced`` | replaced while it was queued, or followed by its successor |
| ``deleted`` | removed outside the queue's API, as by a prefix deletion or a rollback |
| ``unknown`` | in a part of the history that has expired, or was evicted or purged, or it never existed |

| an attempt's result | meaning |
|---|---|
| ``running`` | it hasn't ended |
| ``done``, ``cancelled``, ``deleted``, ``unknown`` | it ended with its job, which has that outcome |
| ``failed`` | the worker reported an error, which a full store may not have kept |
| ``released`` | the attempt doesn't count, so the next one has the same number |
| ``crashed`` | the worker reported that the job had crashed it, as with ``sys.exit`` |
| ``lease_ended`` | the worker died or stalled. The duration includes the rest of its lease |
| ``replaced`` | the job had a successor. Neither the attempt's success nor its error is stored |

- Stories cost no writes. Their times are those of the cluster's writes, so a duration includes the worker's
  requests. A successor counts as enqueued when it takes over.
- Without history (``--archive-bytes 0``), the calls raise ``RevisionCompacted``. Queues are evicted from the
  history first, so a busy one shortens the stories of all. A restore begins a new history. While a node
  fetches its history, the clients try another.
- If you purge one of a job's keys, its outcome is ``unknown``. Purging ``ids/ID`` also removes the earlier
  jobs with that id from the list of finished jobs.
- In a sharded store, every group must respond for a job's stories. The list of finished jobs comes from one
  group, and ends at the last move of the queue's shard.
- A job's stories take a few reads per attempt, however many other jobs there are. A page of the list scans up
  to 20,000 changes, so it may be empty for an idle queue in a busy store. The clients then read the next.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.encoding import decode_bytes_field, decode_key
from raftkv.client.queues.calls import QueueApiClient
from raftkv.client.requests import Request, build_query
from raftkv.client.results import parse_dataclass, parse_times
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
            return FinishedJobs(tuple(stories), cursor, **parse_times(page, "since"))


def _parse_story(document: Mapping[str, Any]) -> JobStory:
    has_value = "value" in document or "value_base64" in document
    return parse_dataclass(
        JobStory,
        document,
        id=decode_key(decode_bytes_field(document, "id")),
        attempts=tuple(map(_parse_attempt, document["attempts"])),
        value=decode_bytes_field(document, "value") if has_value else None,
        **parse_times(document, "enqueued", "ended"),
    )


def _parse_attempt(document: Mapping[str, Any]) -> JobAttempt:
    return parse_dataclass(JobAttempt, document, **parse_times(document, "due", "started", "ended"))
