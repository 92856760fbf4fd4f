"""``AsyncJob``: the public API of a delivered job."""

from types import TracebackType
from typing import Any, Self, TypeForm, overload

from raftkv.base.durations import Duration
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.operations import Compare, CreateRevision, Operation
from raftkv.client.queues.claimed_job import ClaimedJob, format_error_and_traceback
from raftkv.client.results import OpResult
from raftkv.client.values.json_values import decode_json


class AsyncJob:
    """One delivery of a job, which is one attempt by a worker to run it.

    As a context manager, it calls ``ack``, or ``retry`` after an error. If its task is cancelled or its
    process is stopping, it calls ``release`` instead of ``retry``.

    Attributes:
        id: The id of the job, which is the same in all its deliveries. Use it as an idempotency key.
        value: The job's payload.
        attempt: 1 for the first delivery, 2 for the second, and so on. A released delivery doesn't count.
        priority: The priority given to ``put``.
        fencing_token: A number that increases with each delivery of this job. Other jobs may share it.
    """

    def __init__(self, claimed: ClaimedJob) -> None:
        self._claimed = claimed
        self.id = claimed.delivery.id
        self.value = claimed.delivery.value
        self.attempt = claimed.delivery.attempt
        self.priority = claimed.delivery.priority
        self.fencing_token = claimed.delivery.fencing_token

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.value.decode()

    @overload
    def json(self, /) -> Any: ...
    @overload
    def json[T](self, kind: TypeForm[T], /) -> T: ...
    def json(self, kind: Any = None, /) -> Any:
        """Decode the value as JSON.

        Args:
            kind: The type to validate and return, as for an item's ``json``.

        Returns:
            A value of that type. Without one, the result of ``json.loads``.

        Raises:
            ValueError: The value isn't JSON, or doesn't fit the type.
        """
        return decode_json(self.value, kind)

    @property
    def lost(self) -> bool:
        """Whether this delivery has ended, the job was cancelled, or another worker may have it by now.

        Once this has returned True, your function can just return: the job isn't acknowledged automatically.
        """
        is_lost = self._claimed.lost
        if is_lost:
            self._claimed.was_reported_lost = True
        return is_lost

    @property
    def valid_until(self) -> float:
        """The ``time.monotonic()`` until which the job's lease is guaranteed, or ``-inf`` if it is lost."""
        return self._claimed.valid_until

    def held(self) -> Compare:
        """Create a condition, checked by the cluster, that this delivery hasn't ended.

        Returns:
            A condition for ``when`` of a transaction.
        """
        # The delivery's key exists until the delivery ends. Its create revision is the fencing token.
        return CreateRevision(self._claimed.delivery.claim_key) == self.fencing_token

    async def ack(
        self, *operations: Operation, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> tuple[OpResult, ...]:
        """Acknowledge the job as done, removing it from the queue.

        Args:
            *operations: Writes applied atomically with the ack, and so exactly once per job. In a sharded
                store, their keys must contain the queue's name in braces, such as ``results/{mail}/17``.
            idempotency_key: Lets you retry the call for this delivery, to resolve an unknown outcome.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            The results of the operations.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. Unless it was applied, the job is delivered again. If the operations
                were rejected, the attempt has failed with this error, as after ``retry``.
        """
        return await self._claimed.ack(operations, idempotency_key, timeout)

    async def retry(
        self,
        delay: Duration | None = None,
        *,
        error: BaseException | str | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """End this attempt as a failure. After its last attempt, the job becomes a dead letter.

        Args:
            delay: Seconds until the job is due again. None means the queue's backoff.
            error: The failure reason, stored with the job along with any traceback.
            idempotency_key: As for ``ack``.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. Unless the job became a dead letter, it is delivered again, perhaps
                without the delay.
        """
        await self._claimed.fail(
            *format_error_and_traceback(error), delay=delay, idempotency_key=idempotency_key, timeout=timeout
        )

    async def give_up(
        self,
        error: BaseException | str,
        *,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Make the job a dead letter immediately, skipping its remaining attempts.

        Args:
            error: The failure reason, stored with the job along with any traceback.
            idempotency_key: As for ``ack``.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. Unless it was applied, the job is delivered again.
        """
        await self._claimed.fail(
            *format_error_and_traceback(error),
            is_final=True,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )

    async def release(
        self,
        *,
        delay: Duration | None = 0,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Return the job to its queue position, for example to stop early. This attempt doesn't count.

        Args:
            delay: Seconds for which to snooze the job. It then goes behind the jobs that were due earlier.
            idempotency_key: As for ``ack``.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Raises:
            JobLost: The delivery has ended, and another worker may have the job. Nothing was changed.
            RaftkvError: The call failed. The job is delivered again, but perhaps without the delay, and this
                attempt may count. If the delay was rejected, the attempt has failed.
        """
        await self._claimed.release(delay, idempotency_key, timeout)

    @property
    def _executor(self) -> RequestExecutor:
        """Identifies the client that this job belongs to."""
        return self._claimed.claimer.api.executor

    async def _ack_in_transaction(self, fields: dict[str, Any], timeout_s: float) -> None:
        """Acknowledge with a transaction's conditions and writes. If that is rejected, the job still runs."""
        await self._claimed.end_delivery("ack", fields, None, timeout_s, keep_open_if_rejected=True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._claimed.report_outcome(error)

    def __repr__(self) -> str:
        return repr(self._claimed)
