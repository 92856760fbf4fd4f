"""Fetches jobs for all idle slots of a worker, so that more idle slots don't cause more requests.

A *slot* runs one job at a time, so the number of slots is the worker's concurrency.

- Each claim request is made for one idle slot, in that slot's task, so jobs are never buffered locally.
- Queues are polled round-robin.
- A queue gets one request at a time. After N consecutive requests return a job, it gets up to N at once.
- With one queue, a claim is normally a long poll. With several queues, concurrent long polls could claim more
  jobs than there are slots. Each empty queue therefore gets a *watcher*: a task that waits for a job without
  claiming it. A queue gets no claim requests while it has a watcher.
- A failing queue also has a watcher until it responds again, so that it doesn't delay the other queues.
- A queue gets no claim requests while its next job waits for its turn to run alone (``isolation.py``).
"""

from collections import deque
from collections.abc import Collection, Sequence
from math import inf
from typing import Self

from raftkv.client.http.limits import FifoSemaphoreState, Permit
from raftkv.client.queues.calls import QUEUE_STATUS_PATH
from raftkv.client.queues.claimed_job import ClaimedJob, JobClaimer
from raftkv.client.runtime.interface import Notifier, Task
from raftkv.errors import RaftkvError


class JobFetcher:
    """Claims jobs from a worker's queues, through one ``JobClaimer`` per queue.

    Use it as a context manager. Threads share it without a lock.
    """

    def __init__(self, claimers: Sequence[JobClaimer], *, until_empty: bool = False) -> None:
        self.sources = claimers
        self._until_empty = until_empty
        runtime = claimers[0].lifecycle.runtime
        self._worker_lock = claimers[0].worker_lock
        self._poller_notifier = Notifier(runtime)
        self._pollers = [_QueuePoller(claimer, self._poller_notifier) for claimer in claimers]

        # Idle slots wait here in FIFO order. Only the first is woken by changes and chooses a job queue.
        self._idle_slot_semaphore = FifoSemaphoreState(runtime, 1)
        self._round_robin = deque(self._pollers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for poller in self._pollers:
            poller.close()

    async def fetch(self) -> ClaimedJob | None:
        """Wait for a job. With ``until_empty``, return None if no queue has one.

        Raises ``RaftkvError`` if the error is fatal for the worker.
        """
        # With ``until_empty``, queues are removed from this set as they are found empty.
        candidates = set(self._pollers)
        use_long_poll = len(candidates) == 1 and not self._until_empty
        while candidates:
            # Represents this request in the poller's set of in-flight requests.
            request_token = object()
            poller = await self._reserve_poller(candidates, request_token)
            try:
                if (job := await poller.claim_job(long_poll=use_long_poll)) is not None:
                    return job
                if self._until_empty:
                    candidates.remove(poller)
                elif not use_long_poll:
                    poller.pause_claims_until_ready()
            except RaftkvError as error:
                poller.pause_claims_until_ready(error)
            finally:
                poller.inflight_request_tokens.remove(request_token)
                self._poller_notifier.notify()
        return None

    async def _reserve_poller(self, pollers: Collection[_QueuePoller], request_token: object) -> _QueuePoller:
        """Return the next poller that can send a request, with ``request_token`` recorded as in flight."""
        with Permit(self._idle_slot_semaphore) as permit:
            await permit.wait()
            while True:
                for poller in self._round_robin.copy():
                    # Move this poller to the back, so that the next search starts after it.
                    self._round_robin.rotate(-1)
                    if poller in pollers and poller.can_send_request:
                        poller.inflight_request_tokens.add(request_token)
                        return poller
                with self._worker_lock.subscribe_to_allowed_claims(self._poller_notifier.notify):
                    await self._poller_notifier.wait_until(
                        lambda: any(candidate.can_send_request for candidate in pollers)
                    )


class _QueuePoller:
    """A worker's polling state for one queue: in-flight requests, retry state and watchers."""

    def __init__(self, claimer: JobClaimer, notifier: Notifier) -> None:
        # A set of unique objects instead of a counter, because threads can update a set atomically.
        self.inflight_request_tokens: set[object] = set()
        self._source = claimer
        self._notifier = notifier
        self._runtime = claimer.lifecycle.runtime
        self._retry_state = claimer.new_retry_state()
        # How many requests in a row have returned a job. It limits the number of concurrent requests.
        self._consecutive_claim_count = 0

        # A list, because two threads may race to start a watcher. That only costs an extra request.
        self._watchers: list[Task[None]] = []
        self._fatal_error: Exception | None = None

    @property
    def can_send_request(self) -> bool:
        """Whether another claim request may be sent. Raises the exception of a failed watcher."""
        if self._fatal_error is not None:
            raise self._fatal_error
        max_inflight_requests = max(1, self._consecutive_claim_count)
        return (
            not self._watchers
            and len(self.inflight_request_tokens) < max_inflight_requests
            and self._source.worker_lock.allows_claim(self._source.api.name)
        )

    async def claim_job(self, *, long_poll: bool) -> ClaimedJob | None:
        job = None
        try:
            # Don't long-poll at startup or after an error, so that success is detected immediately.
            should_wait = long_poll and self._retry_state.is_healthy
            # A deadline in the past disables waiting.
            job = await self._source.claim_job(deadline=inf if should_wait else -inf)
        finally:
            # A job that must run alone (``isolation.py``) also resets the count, because jobs from concurrent
            # requests couldn't run, and would have to be returned to the queue.
            if job is None or job.runs_alone:
                self._consecutive_claim_count = 0
            else:
                self._consecutive_claim_count += 1
        self._retry_state.record_success()
        return job

    def pause_claims_until_ready(self, error: RaftkvError | None = None) -> None:
        """Start a watcher, which pauses claims until the queue has a job, or recovers from ``error``.

        Does nothing if there already is a watcher. Otherwise, raises ``error`` if it can't be retried.
        """
        if not self._watchers:
            backoff_s = None if error is None else self._retry_state.next_delay_or_raise(error)
            task = self._runtime.spawn(self._run_watcher(backoff_s))
            self._watchers.append(task)
            task.add_done_callback(self._on_watcher_done)

    def close(self) -> None:
        for task in self._watchers.copy():
            self._runtime.cancel(task)
        self._retry_state.clear()

    async def _run_watcher(self, backoff_s: float | None) -> None:
        """Return once the queue is ready for claim requests again.

        If ``backoff_s`` is None, the queue was empty, and is ready when it has a job. Otherwise a request
        failed, and the queue is ready when it responds.
        """
        while True:
            try:
                if backoff_s is None:
                    await self._source.wait_for_available_job()
                else:
                    await self._runtime.sleep(backoff_s)
                    # Probe the queue by requesting its status.
                    await self._source.api.get_json(QUEUE_STATUS_PATH, timeout=None)
            except RaftkvError as error:
                backoff_s = self._retry_state.next_delay_or_raise(error)
            else:
                return

    def _on_watcher_done(self, task: Task[None]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._fatal_error = error
        self._watchers.remove(task)
        self._notifier.notify()
