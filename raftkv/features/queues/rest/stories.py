"""REST handlers for the stories of a queue's jobs (``story.py``)."""

import re
from collections.abc import Sequence

from msgspec import UNSET, UnsetType

from raftkv.api.http.documents import ApiDocument, PositiveInt
from raftkv.api.http.memory_reservation import ITEM_OVERHEAD_BYTES, PAGE_BYTES
from raftkv.api.http.parameters import (
    CLUSTER_ERRORS,
    READ_PARAMS,
    TIMEOUT,
    integer_param,
    string_param,
    string_schema,
)
from raftkv.api.http.request import Request
from raftkv.api.http.response import AnyResponse
from raftkv.api.http.routes import RouteTable, response_spec
from raftkv.archive.records import ChangeId
from raftkv.base.timestamps import format_rfc3339
from raftkv.errors import BadRequest, GroupNotInStore, RevisionCompacted
from raftkv.features.queues.authorized import QUEUES
from raftkv.features.queues.rest.common import JOB_ID, QUEUE_NAME
from raftkv.features.queues.stories import story
from raftkv.features.queues.stories.key_history import StoreKeyHistory
from raftkv.features.queues.stories.story_reader import StoryReader
from raftkv.protocol.queues import MAX_STORIES_PER_REQUEST, AttemptResult, JobOutcome

routes = RouteTable("queues", is_memory_intensive=True)

# No further story is added to a response of this size.
_MAX_STORIES_BYTES = 256 << 10

_CURSOR_RE = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})")

_STORY_LIMIT = integer_param(
    "limit",
    low=1,
    high=MAX_STORIES_PER_REQUEST,
    default=5,
    description="The maximum number of jobs",
    component="StoryLimit",
)
_FINISHED_LIMIT = integer_param(
    "limit",
    low=1,
    high=MAX_STORIES_PER_REQUEST,
    default=MAX_STORIES_PER_REQUEST,
    description="The maximum number of jobs",
    component="FinishedLimit",
)
_CURSOR = string_param(
    "cursor", "Continue after an earlier response", string_schema(), component="FinishedCursor"
)


class JobAttempt(ApiDocument):
    """One delivery of a job. A released attempt doesn't count, so the next one has the same `number`.

    `due` says since when the job was ready for it. A time is `null` if it is unknown, or hasn't come yet.
    """

    number: PositiveInt
    result: AttemptResult
    worker: str
    due: str | None
    started: str | None
    ended: str | None
    error: str
    traceback: str


class JobStory(ApiDocument):
    """What has happened to a job. `outcome` is `null` while it is queued or running.

    `attempts` has up to 25 of the latest, oldest first. Only a job that has ended has a `value`, and only if
    the history still has it.
    """

    id: bytes
    outcome: JobOutcome | None
    enqueued: str | None
    ended: str | None
    attempts: list[JobAttempt]
    has_all_attempts: bool
    value: bytes | UnsetType = UNSET


class JobStoriesResponse(ApiDocument):
    """The latest jobs with one id, newest first. It is empty only if there certainly was none."""

    stories: list[JobStory]


class FinishedJobsResponse(ApiDocument):
    """Finished jobs, newest first. If `cursor` is set, there may be more, even after an empty page.

    Jobs that finished before `since` may be missing. It is `null` if the history has no such limit.
    """

    stories: list[JobStory]
    cursor: str | None
    since: str | None


@routes.add(
    "GET /v1/queues/{name}/jobs/{id}/stories",
    QUEUE_NAME,
    JOB_ID,
    _STORY_LIMIT,
    TIMEOUT,
    returns=response_spec("The stories", JobStoriesResponse),
    errors=(*CLUSTER_ERRORS, RevisionCompacted, GroupNotInStore),
    queries_all_groups=True,
)
async def get_job_stories(request: Request) -> AnyResponse:
    """Tell what has happened to the jobs with this id, according to the key history.

    If the history has no such job, but doesn't reach back to the beginning, the outcome is `unknown`.
    """
    queue = QUEUES.open(request.database).get(request[QUEUE_NAME])
    queue.require_read_permission()
    history = StoreKeyHistory(request)
    job_id = request[JOB_ID]
    reader = StoryReader(history, queue.keys, _MAX_STORIES_BYTES)
    stories = await reader.read_stories(job_id, request[_STORY_LIMIT])
    if not stories and not history.is_complete:
        stories = [story.ReconstructedStory(job_id, "unknown")]
    return await _respond(request, JobStoriesResponse(list(map(_build_story, stories))), stories)


@routes.add(
    "GET /v1/queues/{name}/finished",
    QUEUE_NAME,
    _FINISHED_LIMIT,
    _CURSOR,
    *READ_PARAMS,
    returns=response_spec("A page of finished jobs", FinishedJobsResponse),
    errors=(RevisionCompacted,),
)
async def list_finished_jobs(request: Request) -> AnyResponse:
    """List the jobs that have ended, whatever their outcome, according to the key history."""
    before = _parse_cursor(request[_CURSOR])
    reader = await request.wait_for_fresh_state()
    request.reserve_memory(PAGE_BYTES)
    queue = QUEUES.open(request.database).get(request[QUEUE_NAME])
    stories, cursor, since_ms = await queue.finished.list_page(
        reader, before, limit=request[_FINISHED_LIMIT], max_bytes=_MAX_STORIES_BYTES
    )
    document = FinishedJobsResponse(
        list(map(_build_story, stories)),
        cursor=None if cursor is None else f"{cursor.revision}.{cursor.position}",
        since=_format_time(since_ms or None),
    )
    return await _respond(request, document, stories)


def _parse_cursor(cursor: str) -> ChangeId | None:
    if not cursor:
        return None
    if (match := _CURSOR_RE.fullmatch(cursor)) is None:
        raise BadRequest("the cursor is invalid: send the cursor from a response, unchanged")
    return ChangeId(int(match[1]), int(match[2]))


async def _respond(
    request: Request, document: ApiDocument, stories: Sequence[story.ReconstructedStory]
) -> AnyResponse:
    size_bytes = sum(job.size_bytes + ITEM_OVERHEAD_BYTES * (1 + len(job.attempts)) for job in stories)
    request.reserve_memory(size_bytes)
    return await request.respond_with_large_document(document, request.database.revision, size_bytes)


def _build_story(job: story.ReconstructedStory) -> JobStory:
    attempts = [
        JobAttempt(
            attempt.number,
            attempt.result,
            attempt.worker,
            _format_time(attempt.due_ms),
            _format_time(attempt.started_ms),
            _format_time(attempt.ended_ms),
            attempt.failure.error,
            attempt.failure.traceback,
        )
        for attempt in job.attempts
    ]
    return JobStory(
        job.id,
        job.outcome,
        _format_time(job.enqueued_ms),
        _format_time(job.ended_ms),
        attempts,
        job.has_all_attempts,
        UNSET if job.value is None else job.value,
    )


def _format_time(unix_ms: int | None) -> str | None:
    return None if unix_ms is None else format_rfc3339(unix_ms)
