"""The parameters and helpers that the queues' routes share."""

from raftkv.api.http.parameters import (
    IDEMPOTENCY_KEY,
    Parameter,
    duration_param,
    recipe_name_param,
    string_schema,
)
from raftkv.api.http.request import Request
from raftkv.base.base64url import decode_base64url, encode_base64url
from raftkv.database.fingerprint import compute_request_fingerprint
from raftkv.errors import BadRequest
from raftkv.features.queues.authorized import QUEUES
from raftkv.features.queues.queue import JobQueue
from raftkv.features.queues.requests import QueueRequestContext
from raftkv.features.queues.view import JobState, StoredJob

QUEUE_NAME = recipe_name_param("queue", "QueueName", sampled_key="queues/{%s}/")
JOB_ID = Parameter(
    "id",
    "The job's id, percent-encoded, including `/` as `%2F`",
    string_schema(minLength=1),
    lambda data, _: data,
    default=b"",
    location="path",
    component="JobId",
)

WAIT = duration_param(
    "wait",
    low_ms=0,
    high_ms=3_600_000,
    description="How long to wait for a job, up to an hour",
    component="JobWait",
)


def get_requested_queue(request: Request) -> JobQueue:
    return QUEUES.open(request.database).get(request[QUEUE_NAME])


async def build_queue_request_context(
    request: Request, state_to_clear: JobState | None = None
) -> QueueRequestContext:
    """Collect the request's deadline and, if it has an idempotency key, the key and a fingerprint.

    The fingerprint detects reuse of the key for a different request. It covers the method, path, body and
    ``state_to_clear``, which are the same in a retry. It can't be computed from the transaction that
    implements the request, because a retry may produce a different transaction.
    """
    if (key := request[IDEMPOTENCY_KEY]) is None:
        return QueueRequestContext(request.response_deadline)
    body = await request.read_body(request.limits.max_request_bytes, "the body", "--max-request-bytes")
    request_line = f"{request.exchange.method} {request.exchange.path} {state_to_clear} ".encode(
        errors="surrogateescape"
    )
    return QueueRequestContext(
        request.response_deadline, key, compute_request_fingerprint(request_line + body)
    )


def format_receipt(queue: JobQueue, job: StoredJob) -> str:
    """Format a receipt as ``<fencing token>.<job key suffix>``.

    The suffix is in base64url, so that the receipt needs no quoting, whatever the job id contains.
    """
    assert job.claim is not None
    return f"{job.claim.create_revision}.{encode_base64url(job.key.removeprefix(queue.keys.jobs_prefix))}"


def parse_base64url(field_name: str, encoded: str) -> bytes:
    """Decode unpadded base64url. Raises ``BadRequest``, with ``field_name`` in its message."""
    try:
        return decode_base64url(encoded)
    except ValueError:
        raise BadRequest(
            f"the {field_name} is invalid: send the {field_name} from a response, unchanged"
        ) from None
