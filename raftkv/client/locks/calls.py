"""Low-level lock and election API, for applications that renew their own lease.

Most applications should use the context managers ``client.lock`` and ``client.campaign`` instead.
"""

from collections.abc import Mapping
from math import inf
from typing import Any

from raftkv.base import durations
from raftkv.base.durations import Duration
from raftkv.client.encoding import Data, build_path, encode_bytes_field, encode_value
from raftkv.client.errors import is_outage
from raftkv.client.http.executor import ApiNamespace, RequestExecutor
from raftkv.client.requests import Request, build_json_request, build_query
from raftkv.client.results import (
    DeleteResult,
    Holder,
    LockInfo,
    parse_dataclass,
    parse_lock_info,
    parse_required_holder,
)
from raftkv.client.retry_state import RetryState
from raftkv.errors import LockHeld, NoSuchLease, Outcome, RaftkvError

# The first long poll ends quickly, because only its ``LockHeld`` error confirms that the lease is queued.
# Until then, a rejection (such as a missing permission) is raised. Afterwards, it may be retried.
_FIRST_POLL_WAIT_S = 0.25


class AsyncLocks(ApiNamespace):
    """``client.locks``: each lock is a FIFO queue of leases, and the first lease holds it."""

    _path = "/v1/locks"
    _message_label = "lock"  # precedes the name in log messages

    async def acquire(
        self,
        name: str,
        lease: int,
        *,
        value: Data = b"",
        wait: Duration | None = None,
        limit: int | None = None,
        timeout: Duration | None = None,
    ) -> Holder:
        """Add the lease to the wait queue, and wait until it holds the lock.

        The lease stays queued even after an error. To remove it, call ``release`` or revoke the lease.

        Args:
            name: The name of the lock or election.
            lease: The id of a lease. Keep renewing it.
            value: Data about the holder, visible to other clients.
            wait: How long to wait, in seconds. 0 tries without queueing. None means no limit.
            limit: For a semaphore, the maximum number of holders, from 1 to 100. Not for elections.
            timeout: The time limit of each request, in seconds. Defaults to the client's timeout. If no
                ``wait`` is given, an explicit ``timeout`` also limits the wait.

        Returns:
            The new holder, with its fencing token.

        Raises:
            LockHeld: Another lease still held the lock after ``wait``.
            NoSuchLease: The lease has ended.
        """
        path = build_path(self._path, name)
        limit_field = {} if limit is None else {"limit": limit}
        fields = encode_bytes_field("value", encode_value(value)) | limit_field
        wait_s = durations.to_timeout_s(timeout if wait is None else wait)
        with self._executor.new_retry_state(f"the {self._message_label} {name!r}") as retry_state:
            # Fail fast if the cluster has never responded, because the endpoints are probably wrong.
            has_cluster_responded = bool(self._executor.cluster_id_tracker.id)
            retry_state.retries_transient_errors_at_startup = has_cluster_responded
            document = await poll_until_acquired(
                self._executor, path, lease, wait_s, fields, timeout=timeout, retry_state=retry_state
            )
        return parse_required_holder(document)

    async def release(self, name: str, lease: int, *, timeout: Duration | None = None) -> DeleteResult:
        """Release the lock to the next waiter, or leave the wait queue.

        Args:
            name: The name of the lock or election.
            lease: The id of the lease. It isn't revoked.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            A result whose ``deleted`` is 0 if the lease wasn't in the queue.

        Raises:
            NoQuorum: The cluster had no leader in time.
        """
        request = Request(
            "DELETE",
            build_path(self._path, name),
            build_query(lease=lease),
            accepts_idempotency_key=True,
            allows_websocket=True,
            is_release=True,
        )
        return parse_dataclass(DeleteResult, await self._executor.call_json(request, timeout))


class AsyncElections(AsyncLocks):
    """``client.elections``: an election is a lock whose holder is the leader, and publishes a value."""

    _path = "/v1/elections"
    _message_label = "leadership of"

    async def info(self, name: str, *, timeout: Duration | None = None) -> LockInfo:
        """Read the leader and the number of waiting candidates.

        Args:
            name: The name of the election.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            The leader as the ``holder``, which is None if there is no leader.

        Raises:
            NoQuorum: The cluster had no quorum in time.
        """
        document = await self._executor.get_json(build_path(self._path, name), timeout=timeout)
        return parse_lock_info(document, name, "leader")

    async def proclaim(
        self, name: str, lease: int, value: Data, *, timeout: Duration | None = None
    ) -> Holder:
        """Change the value that the leader publishes.

        Args:
            name: The name of the election.
            lease: The id of the leader's lease.
            value: The new value.
            timeout: The time limit in seconds. Defaults to the client's timeout.

        Returns:
            The leader with its new value.

        Raises:
            NotHolder: The lease isn't the leader's. Nothing was changed.
        """
        request = build_proclaim_request(build_path(self._path, name), lease, encode_value(value))
        return parse_required_holder(await self._executor.call_json(request, timeout))


async def poll_until_acquired(
    executor: RequestExecutor,
    path: str,
    lease: int,
    wait_s: float | None,
    fields: Mapping[str, object],
    *,
    timeout: Duration | None,
    retry_state: RetryState,
) -> dict[str, Any]:
    """Long-poll until ``lease`` holds the lock or leadership at ``path``, and return the response.

    ``wait_s`` limits the total wait: 0 tries once without queueing, and None waits indefinitely. ``timeout``
    applies to each request, and ``fields`` are added to its body. The response includes ``fencing_token`` and
    ``key``.

    Raises ``LockHeld`` after ``wait_s``, and ``NoSuchLease``. Until the lease is known to be queued, any
    error that isn't an outage is raised too. ``retry_state`` decides whether other errors are retried.

    The lease stays in the wait queue even after an error. To remove it, release the lock or revoke the lease.
    """
    runtime = executor.runtime
    deadline = inf if wait_s is None else runtime.time() + wait_s
    retry_state.deadline = deadline

    # No idempotency key is needed, because a retry reuses the lease's position in the wait queue.
    request = build_json_request("POST", path, {"lease": lease, **fields}, allows_websocket=True)
    if wait_s != 0:
        # ``keep_place`` makes the node leave the lease in the wait queue between two polls.
        request = request._replace(query=build_query(keep_place=True), is_long_poll=True)
    is_lease_queued = False
    max_poll_wait_s = _FIRST_POLL_WAIT_S
    # Whether a request with an unknown outcome may have acquired the lock.
    may_hold_lock = False
    with executor.limits.new_poll_permit() as permit:
        while True:
            remaining_s = max(0.0, deadline - runtime.time())
            request = request._replace(wait_s=min(remaining_s, max_poll_wait_s))
            try:
                # If the client has too many long polls open, the permit turns this one into a short poll, to
                # which the node responds immediately.
                return await executor.call_json(permit.prepare_poll_request(request), timeout)
            except LockHeld:
                if runtime.time() >= deadline:
                    raise
                # Only this poll has expired. It confirms that the lease is queued behind the holder.
                is_lease_queued = True
                max_poll_wait_s = inf
                may_hold_lock = False
                retry_state.record_success()
                await permit.pause_after_short_poll(deadline - runtime.time())
            except RaftkvError as error:
                # An earlier request may have acquired the lock, regardless of this request's outcome.
                if error.outcome is Outcome.UNKNOWN:
                    may_hold_lock = True
                if may_hold_lock and not isinstance(error, NoSuchLease):
                    error.outcome = Outcome.UNKNOWN

                # Leave these errors to the caller, which may succeed with a different lease.
                is_rejected_before_queueing = not is_lease_queued and not is_outage(error)
                if isinstance(error, NoSuchLease) or is_rejected_before_queueing:
                    raise
                max_poll_wait_s = _FIRST_POLL_WAIT_S  # a brief wait detects the recovery early
                await runtime.sleep(retry_state.next_delay_or_raise(error))


def build_proclaim_request(path: str, lease: int, value: bytes) -> Request:
    """Build the request that changes the value published by ``lease``, the election's leader."""
    return build_json_request(
        "PUT",
        path,
        encode_bytes_field("value", value),
        query=build_query(lease=lease),
        accepts_idempotency_key=True,
    )
