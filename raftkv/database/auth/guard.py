"""Repeats a request's permission checks at the moment when the request acts.

A request may wait after a check: for its body, a read barrier, a lock, the archive or another group. Its user
may lose access meanwhile. So each request runs in an ``AccessGuard``, which records the checks that it has
passed. If the local accounts have changed, the guard repeats them before each write is proposed, and before
the response. The local accounts may be stale, so a write also needs a quorum's recent confirmation of them.
Handlers need no code for this (docs/internals/design.md#permissions).

The guard is in a context variable, because sessions and services are shared between requests. It therefore
also covers the tasks that a request starts, until the request ends. A write that may outlive its request
runs in ``create_guarded_task``.

Code that calls ``propose`` instead of ``execute`` must await ``recheck_before_write``. A slow barrier is
repeated only once, because waiting for a fast one would block all writes on a slow link.
"""

import asyncio
from collections.abc import Callable, Coroutine, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

from raftkv.errors import Outcome, PermissionDenied, RaftkvError, Unauthenticated

# A read barrier confirms the accounts as of when it was sent. One that a partition has delayed is therefore
# repeated, but only once: on a link where every barrier is that slow, no write would ever be proposed.
_MAX_BARRIERS_PER_WRITE = 2


class GuardedAccounts(Protocol):
    """The part of ``AccountStore`` that a guard uses."""

    version: int
    auth_required: bool


class GuardedSession(Protocol):
    """The part of ``Session`` that a guard uses."""

    expires_at_s: int

    def needs_confirmation(self) -> bool: ...

    async def confirm_for_write(self, deadline: float) -> None: ...

    def require_valid(self) -> None: ...

    def require_any_role(self) -> None: ...


class AccessGuard:
    """A context manager around one admitted request. ``session`` is None if the request is anonymous.

    If the user has lost access, leaving the block raises ``Unauthenticated`` or ``PermissionDenied``. That
    replaces the result, and any other ``RaftkvError``, because an error can reveal data, too. But a request
    that has proposed a write keeps its result. A request that ``is_public`` needs no credentials.
    """

    __slots__ = (
        "_accounts",
        "_accounts_version",
        "_checks",
        "_has_proposed",
        "_has_responded",
        "_is_public",
        "_reference_count",
        "_session",
    )

    def __init__(
        self, accounts: GuardedAccounts, session: GuardedSession | None, *, is_public: bool = False
    ) -> None:
        self._accounts = accounts
        self._session = session
        self._is_public = is_public
        # While the accounts have this version, no check needs to be repeated.
        self._accounts_version = accounts.version
        # An ordered set of (function, arguments).
        self._checks: dict[tuple[Callable[..., None], tuple[Hashable, ...]], None] = {}
        self._has_proposed = False
        self._has_responded = False
        # Counts the request and its guarded tasks. At 0 the guard does nothing, because unrelated callbacks
        # and tasks may have inherited the context.
        self._reference_count = 0

    def __enter__(self) -> AccessGuard:
        # The request may have waited since its admission.
        if self._session is not None:
            self._session.require_any_role()
        self._reference_count += 1
        _current_guard.set(self)
        return self

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        try:
            if error is None:
                self.recheck_before_response()
            elif isinstance(error, Unauthenticated | PermissionDenied):
                if self._has_proposed and not self._is_permitted():
                    error.outcome = Outcome.UNKNOWN
            elif isinstance(error, RaftkvError):
                self.recheck_before_response()
        finally:
            self._release()

    def recheck(self) -> None:
        """Raise ``Unauthenticated`` or ``PermissionDenied`` if the request has lost access that it used."""
        session = self._session
        if session is None:
            if self._accounts.auth_required and not self._is_public:
                raise Unauthenticated("authentication was enabled during this request: send credentials")
        elif self._accounts_version != self._accounts.version:
            session.require_any_role()
            for check, arguments in list(self._checks):
                check(*arguments)
            self._accounts_version = self._accounts.version
        elif session.expires_at_s:
            session.require_valid()

    def recheck_before_response(self) -> None:
        """Call ``recheck``, unless the client must learn a write's outcome, or the response has begun."""
        if not (self._has_proposed or self._has_responded):
            self.recheck()
            self._has_responded = True

    def forget_checks(self) -> None:
        """Begin the next request of a stream, whose permissions are independent of the earlier ones."""
        # A write of an earlier request may still be waiting to repeat its checks.
        if self._reference_count <= 1:
            self._checks.clear()

    async def _confirm_and_recheck(self, session: GuardedSession, deadline: float) -> None:
        """Wait until a quorum has confirmed this node's accounts, and call ``recheck``."""
        # The caller may be a task that outlives the request, whose end would discard the checks.
        self._reference_count += 1
        try:
            for _ in range(_MAX_BARRIERS_PER_WRITE):
                await session.confirm_for_write(deadline)
            self.recheck()
        except RaftkvError as error:
            if self._has_proposed:
                error.outcome = Outcome.UNKNOWN
            raise
        finally:
            self._release()

    def _release(self) -> None:
        self._reference_count -= 1
        if not self._reference_count:
            self._checks.clear()

    def _is_permitted(self) -> bool:
        try:
            self.recheck()
        except RaftkvError:
            return False
        return True


_current_guard: ContextVar[AccessGuard | None] = ContextVar("access_guard", default=None)


def record_check(session: GuardedSession, check: Callable[..., None], *arguments: Hashable) -> None:
    """Record that ``check(*arguments)`` has passed for ``session``, so that the request can repeat it."""
    guard = _current_guard.get()
    # One request may run the checks of another, for example to find the waiting worker that gets a job.
    if guard is not None and guard._session is session and guard._reference_count:
        guard._checks[check, arguments] = None


async def recheck_before_write(deadline: float) -> None:
    """Repeat the current request's checks, if any. Call this with no wait between it and the write.

    This suspends only if the node's accounts are too old for the user's write. It then catches up first, and
    raises the errors of ``Session.confirm_for_write``, with the outcome "unknown" after an earlier write.
    """
    guard = _current_guard.get()
    if guard is None or not guard._reference_count:
        return
    session = guard._session
    if session is not None and session.needs_confirmation():
        await guard._confirm_and_recheck(session, deadline)
    else:
        guard.recheck()
    guard._has_proposed = True


def create_guarded_task[T](write: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task whose writes are checked even after the current request has been cancelled."""
    task = asyncio.create_task(write)
    guard = _current_guard.get()
    if guard is not None and guard._reference_count:
        guard._reference_count += 1
        task.add_done_callback(lambda _: guard._release())
    return task


@contextmanager
def unguarded() -> Iterator[None]:
    """Let a block write even if the request has lost access, to finish or clean up after an earlier write."""
    guard = _current_guard.get()
    _current_guard.set(None)
    try:
        yield
    finally:
        _current_guard.set(guard)


def clear_inherited_guard() -> None:
    """Detach the current task from another request's guard, which a shared connection may have passed on."""
    _current_guard.set(None)
