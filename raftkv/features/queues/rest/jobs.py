"""REST handlers that add, take and finish jobs.

A *delivery* is one attempt of a worker at a job. It is stored as a *claim*: a marker key that is attached to
the worker's lease, and whose creation revision is the delivery's fencing token. The worker gets a *receipt*
with the job, and sends it back to acknowledge, fail or release the job. A *dead letter* is a job that has
used up its attempts.

A request that adds or acknowledges jobs may have an *attached transaction*: conditions (``if``) and
operations (``then``) that are applied atomically with it. So are its ``further_jobs``.
"""

import hashlib
from collections.abc import Sequence
from functools import partial
from secrets import token_hex

from msgspec import UNSET, UnsetType

from raftkv.api.http.documents import EmptyBody, parse_bytes_field
from raftkv.api.http.parameters import IDEMPOTENCY_KEY, WRITE_PARAMS, parse_duration_ms
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import RouteTable, body_spec, response_spec
from raftkv.api.http.waiting import run_wait
from raftkv.api.rest.increment_errors import name_failed_increment
from raftkv.api.rest.operations import Comparison, OperationParser, OperationRequest, TxnRequest
from raftkv.api.rest.txn_results import OperationResponse, serialize_operation_results
from raftkv.base.text import format_size_over_limit
from raftkv.errors import (
    BadRequest,
    ConditionFailed,
    DiskFull,
    JobLost,
    KeyNotFound,
    NoSuchLease,
    NotANumber,
    NoTtl,
    NumberTooLarge,
    OutOfBounds,
    QuotaExceeded,
    RaftkvError,
    TooLarge,
    TooManyLeases,
)
from raftkv.features.queues.failures import FailureRecord
from raftkv.features.queues.operations.nacks import compute_backoff_s
from raftkv.features.queues.queue import JobQueue
from raftkv.features.queues.requests import ClientWritesResult, NewJob, TakeJobOptions
from raftkv.features.queues.rest.common import (
    QUEUE_NAME,
    WAIT,
    build_queue_request_context,
    format_receipt,
    get_requested_queue,
    parse_base64url,
)
from raftkv.features.queues.rest.documents import (
    AckJobRequest,
    AckJobResponse,
    FailJobRequest,
    FailJobResponse,
    FurtherJob,
    JobDelivery,
    JobSpec,
    PutJobResult,
    PutJobsRequest,
    PutJobsResponse,
    RegisterWorkerRequest,
    ReleaseJobRequest,
    TakeJobRequest,
    TakeJobResponse,
)
from raftkv.features.queues.transitions import DeliveryReceipt
from raftkv.features.queues.view import StoredJob
from raftkv.protocol.queues import (
    MAX_DELAY_S,
    MAX_ERROR_CHARACTERS,
    MAX_TRACEBACK_CHARACTERS,
    validate_job_id,
)
from raftkv.state_machine.commands.cost import MAX_READ_BYTES
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX, Txn

routes = RouteTable("queues")


# Taking a job reads its value and its key, which together must fit in ``MAX_READ_BYTES``. The 16 KiB margin
# is for the key, which contains the queue name and the job id.
_MAX_JOB_BYTES = MAX_READ_BYTES - (16 << 10)

# A fencing token with this many digits always fits in 64 bits.
_MAX_TOKEN_DIGITS = 18

# A deadline in the past, for requests that don't wait.
_EXPIRED_DEADLINE = 0.0
_ATTACHED_TXN_ERRORS = (
    ConditionFailed,
    QuotaExceeded,
    DiskFull,
    NotANumber,
    NumberTooLarge,
    OutOfBounds,
    KeyNotFound,
    NoTtl,
    NoSuchLease,
    TooManyLeases,
)


# -- producing -----------------------------------------------------------------------------------------------


@routes.add(
    "POST /v1/queues/{name}/jobs",
    QUEUE_NAME,
    *WRITE_PARAMS,
    body=body_spec(PutJobsRequest),
    returns=response_spec("Whether each job was added", PutJobsResponse),
    errors=_ATTACHED_TXN_ERRORS,
    allows_websocket=True,
)
async def put_jobs(request: Request) -> Response:
    """Add jobs to a queue."""
    body = await request.parse_large_body(PutJobsRequest)
    # Alongside ``jobs``, the top-level fields for a single job must all have their defaults.
    if body.jobs is not UNSET and _get_job_spec_values(body) != _get_job_spec_values(JobSpec()):
        raise BadRequest("give the fields of one job, or a list of jobs in jobs, not both")
    jobs = [_parse_job(request, spec, position) for position, spec in enumerate(body.jobs or [body])]
    further_jobs, further_ids = _parse_further_jobs(request, body.further_jobs, jobs)
    if (body.compares or body.then) and len({job.id for job in jobs}) < len(jobs):
        raise BadRequest("with if or then, the jobs must have different ids")
    if body.if_duplicate == "replace" and body.id is UNSET:
        raise BadRequest('to replace a job, give one job with its id, as in {"id": "7", "value": "hello"}')
    attached_txn, max_added_bytes = _prepare_attached_txn(request, body.compares, body.then)
    queue = get_requested_queue(request)
    context = await build_queue_request_context(request)
    added_flags: Sequence[bool | None]
    try:
        async with queue.plan_further_jobs(further_jobs, context) as further:
            if further is not None:
                request.record_command(further)
            if body.if_duplicate == "replace":
                result = await queue.producer.replace(
                    jobs[0], attached_txn, max_added_bytes, context, further
                )
                added_flags = [True]
            else:
                writes = attached_txn if body.compares or body.then else None
                added_flags, result = await queue.producer.put(
                    jobs, writes, max_added_bytes, context, further
                )
    except RaftkvError as error:
        name_failed_increment(error, TxnRequest(then=body.then))
        raise
    job_results = [
        PutJobResult(job.id.decode(), was_added) for job, was_added in zip(jobs, added_flags, strict=True)
    ]
    results = _serialize_txn_results(request, body.then, result)
    return request.respond(
        PutJobsResponse(job_results, results, result.revision, further_ids), result.revision
    )


def _parse_further_jobs(
    request: Request, specs: Sequence[FurtherJob], own_jobs: Sequence[NewJob] = ()
) -> tuple[dict[str, list[NewJob]], list[str] | UnsetType]:
    """Return the jobs by queue, and their ids in order. ``own_jobs`` are the request's other new jobs."""
    if not specs:
        return {}, UNSET
    jobs_by_queue: dict[str, list[NewJob]] = {}
    all_ids = [(request[QUEUE_NAME], job.id) for job in own_jobs]
    for position, spec in enumerate(specs, start=len(own_jobs)):
        job = _parse_job(request, spec, position)
        all_ids.append((QUEUE_NAME.parse(spec.queue.encode(), request.limits), job.id))
        jobs_by_queue.setdefault(spec.queue, []).append(job)
    if len(set(all_ids)) < len(all_ids):
        raise BadRequest("with further_jobs, the jobs of a queue must have different ids")
    return jobs_by_queue, [job_id.decode() for _, job_id in all_ids[len(own_jobs) :]]


def _get_job_spec_values(job: JobSpec) -> list[object]:
    """Return the values of the ``JobSpec`` fields, ignoring any fields that a subclass adds."""
    return [getattr(job, name) for name in JobSpec.__struct_fields__]


def _parse_job(request: Request, job: JobSpec, position: int) -> NewJob:
    """Validate a job and convert it to a ``NewJob``. ``position`` is its index in the request."""
    if (value := parse_bytes_field("value", job.value, job.value_base64)) is None:
        raise BadRequest('a job needs a value, as in {"value": "hello"}, or a value_base64')
    # Check the fixed limit first, because no option helps beyond it.
    if len(value) > _MAX_JOB_BYTES:
        raise TooLarge(
            f"a job is {format_size_over_limit(len(value), _MAX_JOB_BYTES)} (a fixed limit): "
            "no worker could take it"
        )
    if len(value) > (limit := request.limits.max_value_bytes):
        raise TooLarge(f"a job is {format_size_over_limit(len(value), limit)} (--max-value-bytes)")
    if job.delay is not UNSET and job.at is not UNSET:
        raise BadRequest("give delay or at, not both")
    try:
        job_id = _generate_job_id(request, position) if job.id is UNSET else validate_job_id(job.id)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    due_at_ms = None if job.at is UNSET else round(job.at.timestamp() * 1000)
    if job.at is not UNSET and job.at.year >= 5000:
        raise BadRequest("at must be before the year 5000")
    return NewJob(
        job_id.encode(),
        value,
        job.priority,
        0 if job.delay is UNSET else _parse_delay_ms(job.delay),
        due_at_ms,
    )


def _generate_job_id(request: Request, position: int) -> str:
    """Generate a job id of 16 hex digits. With an idempotency key, a retry gets the same id."""
    if (key := request[IDEMPOTENCY_KEY]) is None:
        return token_hex(8)
    return hashlib.sha256(f"{request.database.user}\n{key}\n{position}".encode()).hexdigest()[:16]


# -- consuming -----------------------------------------------------------------------------------------------


@routes.add(
    "POST /v1/queues/{name}/workers",
    QUEUE_NAME,
    *WRITE_PARAMS,
    body=body_spec(RegisterWorkerRequest),
    returns=response_spec("The worker is registered", EmptyBody),
    errors=(NoSuchLease, QuotaExceeded, DiskFull),
)
async def register_worker(request: Request) -> Response:
    """List a worker with its queue until its lease ends, even if it gets no job.

    This is optional. Taking a job with a `worker` name does the same.
    """
    body = await request.parse_body(RegisterWorkerRequest)
    if not body.lease:
        raise BadRequest("lease can't be 0")
    context = await build_queue_request_context(request)
    await get_requested_queue(request).claims.register_worker(body.lease, body.worker, context)
    return request.respond(EmptyBody())


@routes.add(
    "POST /v1/queues/{name}/take",
    QUEUE_NAME,
    WAIT,
    *WRITE_PARAMS,
    body=body_spec(TakeJobRequest),
    returns=response_spec("The delivery, or `null`", TakeJobResponse),
    errors=(NoSuchLease, TooManyLeases, QuotaExceeded),
    allows_websocket=True,
)
async def take_job(request: Request) -> Response:
    """Take the next job, or wait for one.

    No other worker gets the job until it is acknowledged, fails or is released, or its lease ends.
    """
    worker = _build_worker_options(request, await request.parse_body(TakeJobRequest))
    queue = get_requested_queue(request)
    wait_deadline = request.wait_deadline or _EXPIRED_DEADLINE
    context = await build_queue_request_context(request)
    take_result = await run_wait(request, partial(queue.claims.take, worker, wait_deadline, context))
    job = _build_delivery(queue, take_result.jobs[0]) if take_result.jobs else None
    return request.respond(TakeJobResponse(job, take_result.should_retry))


@routes.add(
    "POST /v1/queues/{name}/ack",
    QUEUE_NAME,
    *WRITE_PARAMS,
    body=body_spec(AckJobRequest),
    returns=response_spec("The job is done", AckJobResponse),
    errors=(JobLost, *_ATTACHED_TXN_ERRORS),
    allows_websocket=True,
)
async def acknowledge_job(request: Request) -> Response:
    """Acknowledge one or more finished jobs, which removes them."""
    body = await request.parse_large_body(AckJobRequest)
    queue = get_requested_queue(request)
    worker = None if body.next is UNSET else _build_worker_options(request, body.next)
    if worker is not None and not worker.lease:
        raise BadRequest('next needs a "lease", such as that of the job that is acknowledged')
    receipts = [_parse_receipt(receipt) for receipt in (body.receipt, *body.also)]
    if len(set(receipts)) < len(receipts):
        raise BadRequest('"also" repeats a receipt: send each receipt only once')
    further_jobs, further_ids = _parse_further_jobs(request, body.further_jobs)
    attached_txn, max_added_bytes = _prepare_attached_txn(request, body.compares, body.then)
    context = await build_queue_request_context(request)
    count_outcome = queue.prepare_outcome_count(context)
    try:
        async with queue.plan_further_jobs(further_jobs, context) as further:
            if further is not None:
                request.record_command(further)
            write_result, take_result = await queue.acks.ack(
                receipts, attached_txn, max_added_bytes, context, worker, further_jobs=further
            )
    except RaftkvError as error:
        name_failed_increment(error, TxnRequest(then=body.then))
        raise
    count_outcome("succeeded", len(receipts))
    jobs = [_build_delivery(queue, job) for job in take_result.jobs]
    results = _serialize_txn_results(request, body.then, write_result)
    return request.respond(
        AckJobResponse(
            results, jobs[0] if jobs else None, write_result.revision, jobs[1:] or UNSET, further_ids
        ),
        write_result.revision,
    )


@routes.add(
    "POST /v1/queues/{name}/fail",
    QUEUE_NAME,
    *WRITE_PARAMS,
    body=body_spec(FailJobRequest),
    returns=response_spec("The job is retried later, or has become a dead letter", FailJobResponse),
    errors=(JobLost, QuotaExceeded, DiskFull),
    allows_websocket=True,
)
async def fail_job(request: Request) -> Response:
    """Report that a job's attempt failed."""
    body = await request.parse_large_body(FailJobRequest)
    receipt = _parse_receipt(body.receipt)
    backoff_ms = _parse_delay_ms(body.backoff, "backoff")
    delay_ms = None if body.delay is UNSET else _parse_delay_ms(body.delay)

    def get_retry_delay_s(attempts: int) -> float:
        if delay_ms is not None:
            return delay_ms / 1000
        return compute_backoff_s(backoff_ms / 1000, receipt, attempts)

    error = " ".join(body.error[:MAX_ERROR_CHARACTERS].splitlines())
    queue = get_requested_queue(request)
    context = await build_queue_request_context(request)
    count_outcome = queue.prepare_outcome_count(context)
    is_dead = await queue.nacks.fail(
        receipt,
        FailureRecord(error, body.traceback[-MAX_TRACEBACK_CHARACTERS:]),
        get_retry_delay_s,
        context,
        max_attempts=body.max_attempts,
    )
    count_outcome("dead" if is_dead else "failed", 1)
    return request.respond(FailJobResponse(is_dead))


@routes.add(
    "POST /v1/queues/{name}/release",
    QUEUE_NAME,
    *WRITE_PARAMS,
    body=body_spec(ReleaseJobRequest),
    returns=response_spec("The job is back in the queue", EmptyBody),
    errors=(JobLost, QuotaExceeded, DiskFull),
    allows_websocket=True,
)
async def release_job(request: Request) -> Response:
    """Release a job, for example to stop early, or to snooze it."""
    body = await request.parse_large_body(ReleaseJobRequest)
    queue = get_requested_queue(request)
    context = await build_queue_request_context(request)
    count_outcome = queue.prepare_outcome_count(context)
    await queue.nacks.release(
        _parse_receipt(body.receipt),
        context,
        is_crash=body.crashed,
        delay_ms=0 if body.delay is UNSET else _parse_delay_ms(body.delay),
    )
    count_outcome("crashed" if body.crashed else "released", 1)
    return request.respond(EmptyBody())


def _build_worker_options(request: Request, body: TakeJobRequest) -> TakeJobOptions:
    """Describe the worker that requests a job."""
    lease, ttl_ms = body.parse_lease_or_ttl()
    return TakeJobOptions(body.max_attempts, lease, ttl_ms, request.exchange.memory_tracker, body.worker)


def _build_delivery(queue: JobQueue, job: StoredJob) -> JobDelivery:
    assert job.claim is not None
    return JobDelivery(
        id=job.parsed_key.id,
        value=job.item.value,
        attempt=job.attempts,
        priority=job.priority,
        receipt=format_receipt(queue, job),
        lease=job.claim.lease,
        fencing_token=job.claim.create_revision,
        key=job.key + CLAIM_SUFFIX,
        run_alone=job.must_run_alone,
    )


def _parse_receipt(receipt: str) -> DeliveryReceipt:
    token, _, encoded_suffix = receipt.partition(".")
    is_valid_token = (
        token.isascii() and token.isdigit() and len(token) <= _MAX_TOKEN_DIGITS and int(token) > 0
    )
    if not (is_valid_token and encoded_suffix):
        raise BadRequest("the receipt is invalid: send the receipt that came with the job, unchanged")
    return DeliveryReceipt(parse_base64url("receipt", encoded_suffix), int(token))


def _prepare_attached_txn(
    request: Request, compares: list[Comparison], operations: list[OperationRequest]
) -> tuple[Txn, int]:
    """Parse and authorize a request's attached transaction, and reserve memory for its results.

    Returns the transaction, which is empty if the request has none, and its ``max_added_bytes`` for the
    quota.
    """
    if not (compares or operations):
        return Txn([], [], []), 0
    parser = OperationParser(request.limits)
    txn = parser.parse_txn(TxnRequest(compares, operations))
    request.record_command(txn)
    request.database.authorize(txn)
    request.reserve_memory(request.database.estimate_result_bytes(txn))
    return txn, parser.max_added_bytes


def _serialize_txn_results(
    request: Request, operations: Sequence[OperationRequest], write_result: ClientWritesResult
) -> list[OperationResponse] | None:
    """Return the results of the ``then`` operations, or None if they were too large to store for a retry."""
    if write_result.results is None:
        return None
    if not write_result.results:
        return []
    return serialize_operation_results(
        operations, write_result.results, request.database.get_key_expiry, write_result.revision
    )


def _parse_delay_ms(value: object, field_name: str = "delay") -> int:
    return parse_duration_ms(value, field_name, 0, MAX_DELAY_S * 1000)
