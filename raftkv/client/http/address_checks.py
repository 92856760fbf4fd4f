"""Background checks of the addresses that a client discovers, before it sends anything else there.

A member's advertised URL may not work from the client's machine. If a firewall drops it, each failover would
wait for it. And a loopback address may lead to another cluster, such as a restored copy, which the client
would then follow. So an address is usable only once a node there has answered with a cluster id of the
client's store. It stays usable while it is listed, so that the client follows a restore at these addresses.
"""

import weakref
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import NamedTuple

from raftkv.client.runtime.interface import NextStepTiming, Runtime, Task

FetchClusterId = Callable[[str, float], Awaitable[str | None]]
"""Returns the cluster id of the node at a URL, or None after the timeout. It sends no token or password."""

CHECK_TIMEOUT_S = 2.0
_MIN_BACKOFF_S = 0.25
_MAX_BACKOFF_S = 30.0


class AddressProblem(NamedTuple):
    """Why an advertised address must get no credentials."""

    reason: str
    is_other_cluster: bool = False


@dataclass(slots=True)
class _Check:
    """The state of an address that hasn't passed yet."""

    task: Task[None] | None = None
    backoff_s: float = _MIN_BACKOFF_S
    # When the last attempt failed, or infinity while one is due or running.
    failed_at_s: float = inf


class AddressChecker:
    """Checks each address with exponential backoff, until it has passed or is no longer listed.

    Threads may share a checker. At worst, a race makes them check an address twice.
    """

    def __init__(
        self,
        runtime: Runtime,
        configured: Iterable[str],
        fetch_cluster_id: FetchClusterId,
        on_passed: Callable[[str], None],
    ) -> None:
        """The ``configured`` endpoints need no check. ``on_passed`` runs in the background."""
        self._runtime = runtime
        self._configured = frozenset(configured)
        self._fetch_cluster_id = fetch_cluster_id
        self._on_passed = on_passed
        self._cluster_ids: frozenset[str] = frozenset()
        self._passed: set[str] = set()
        self._checks: dict[str, _Check] = {}
        self._is_closed = False

    def get_usable_addresses(self) -> frozenset[str]:
        return self._configured | self._passed.copy()

    def set_addresses(self, urls: Iterable[str], cluster_ids: Iterable[str]) -> None:
        """Check the new addresses among ``urls`` for one of ``cluster_ids``, and forget all others."""
        self._cluster_ids = frozenset(cluster_ids)
        listed = dict.fromkeys(url for url in urls if url not in self._configured)
        self._passed.difference_update(self._passed.copy().difference(listed))
        for url, check in self._checks.copy().items():
            # After a fork, or on another event loop, the task doesn't run.
            is_running = (
                check.task is not None and self._runtime.owns_task(check.task) and not check.task.done()
            )
            if url not in listed or not is_running:
                self._stop_check(url)
        for url in listed:
            if url not in self._passed and url not in self._checks:
                self._start_check(url)

    def check_now(self) -> None:
        """Restart the checks that are waiting for more than the minimum backoff."""
        for url, check in self._checks.copy().items():
            if self._runtime.time() - check.failed_at_s >= _MIN_BACKOFF_S:
                self._stop_check(url)
                self._start_check(url)

    def reopen(self) -> None:
        self._is_closed = False

    async def close(self) -> None:
        """Cancel all checks, including those that are waiting for a response."""
        self._is_closed = True
        checks, self._checks = self._checks, {}
        for check in checks.copy().values():
            if check.task is not None:
                await self._runtime.cancel_and_wait(check.task)

    def _start_check(self, url: str) -> None:
        if self._is_closed:
            return
        check = self._checks[url] = _Check()
        # The weak reference ends the checks of a client that is dropped without being closed.
        step = partial(AddressChecker._run_step, weakref.ref(self), url, check)
        # If no thread can be started, the next ``set_addresses`` tries again.
        with suppress(RuntimeError):
            check.task = self._runtime.spawn_periodic(step, _schedule_step(0.0))

    def _stop_check(self, url: str) -> None:
        check = self._checks.pop(url, None)
        if check is not None and check.task is not None and self._runtime.owns_task(check.task):
            self._runtime.cancel(check.task)

    @staticmethod
    async def _run_step(
        checker: weakref.ref[AddressChecker], url: str, check: _Check
    ) -> NextStepTiming | None:
        """Make one attempt, and return when the next is due, or None if the check has ended."""
        self = checker()
        if self is None or self._checks.get(url) is not check:
            return None
        check.failed_at_s = inf
        if await self._fetch_cluster_id(url, CHECK_TIMEOUT_S) in self._cluster_ids:
            self._passed.add(url)
            self._checks.pop(url, None)
            self._on_passed(url)
            return None
        check.failed_at_s = self._runtime.time()
        delay_s = check.backoff_s
        check.backoff_s = min(2 * delay_s, _MAX_BACKOFF_S)
        return _schedule_step(delay_s)


def _schedule_step(delay_s: float) -> NextStepTiming:
    # Checks have their own thread pool, so that they never delay a lease renewal.
    return NextStepTiming(delay_s, max_delay_s=inf, pool_key=AddressChecker)
