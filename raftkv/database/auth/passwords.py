"""Password hashing with scrypt, and rate limiting against brute-force attacks.

Hashing deliberately takes a fraction of a second and 16 MiB, so checks run in a thread, one at a time. The
queue of pending checks is bounded, and one client address may fill at most half of it. Concurrent logins with
the same user and password share one check. Failures are counted per client address and per *source* (an
address and a user name), so that a client can't lock out those at other addresses.
"""

import asyncio
import hashlib
import re
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Hashable
from functools import partial
from hmac import compare_digest
from secrets import token_bytes
from typing import Any, NamedTuple

from raftkv.errors import RaftkvError, TooManyLogins, format_install_hint

MAX_PASSWORD_CHARS = 1024

# The scrypt cost parameters that OWASP recommends for 16 MiB.
_SCRYPT_N = 1 << 14
_SCRYPT_R = 8
_SCRYPT_P = 5
_MAX_MEMORY_BYTES = 64 << 20
_SALT_BYTES = 16
_DIGEST_BYTES = 32
_BCRYPT_MAX_PASSWORD_BYTES = 72

# The limit on pending checks, over all addresses.
_MAX_PENDING_CHECKS = 100

# Per-address limits on pending checks, and on logins that share another login's check.
_MAX_PENDING_CHECKS_PER_ADDRESS = 50
_MAX_SHARED_LOGINS_PER_ADDRESS = 1_000

# Limits on failed logins within ``_FAILURE_WINDOW_S``.
_MAX_FAILURES_PER_SOURCE = 10
_MAX_FAILURES_PER_ADDRESS = 100
_FAILURE_WINDOW_S = 60.0

# The maximum number of (address, user) pairs whose failures are tracked.
_MAX_TRACKED_SOURCES = 10_000

LoginSource = tuple[str, str]
"""A client's address, and the user name with which it tries to log in."""

# A sentinel user name under which the totals of an address are counted. No real user can have this name.
_ANY_USER = "\0"


class _PasswordCheckKey(NamedTuple):
    """The inputs of a password check. Concurrent logins with equal inputs share one check."""

    user: str
    password: str
    stored_hash: str


class _FailureWindow(NamedTuple):
    failure_count: int
    # The event loop time at which the failures stop counting.
    ends_at_s: float


_NO_FAILURES = _FailureWindow(failure_count=0, ends_at_s=0.0)


def hash_password(password: str) -> str:
    """Hash a password into the stored format ``scrypt$N$R$P$SALT$HASH``. This is slow and blocking."""
    salt = token_bytes(_SALT_BYTES)
    digest = _scrypt(password, salt, _SCRYPT_N, _SCRYPT_R, _SCRYPT_P)
    return _format_scrypt_hash(salt, digest)


def _format_scrypt_hash(salt: bytes, digest: bytes) -> str:
    return "$".join(
        [
            "scrypt",
            str(_SCRYPT_N),
            str(_SCRYPT_R),
            str(_SCRYPT_P),
            _encode_base64(salt),
            _encode_base64(digest),
        ]
    )


def verify_password(password: str, stored_hash: str) -> bool:
    """Return whether ``password`` matches ``stored_hash``.

    Pass an empty ``stored_hash`` for an unknown user. It never matches, but takes as long as a real scrypt
    hash, so that the timing doesn't reveal which users exist (except those with an imported bcrypt hash).
    """
    # Hashes that were imported from etcd use bcrypt.
    if stored_hash.startswith("$"):
        return _verify_bcrypt(password, stored_hash)
    _, n, r, p, salt, expected = (stored_hash or _DUMMY_HASH).split("$")
    digest = _scrypt(password, b64decode(salt), int(n), int(r), int(p))
    return compare_digest(digest, b64decode(expected)) and bool(stored_hash)


def is_supported_bcrypt_hash(stored_hash: str) -> bool:
    """Return whether ``stored_hash`` is a bcrypt hash from etcd that can be verified within seconds."""
    # ``$VERSION$COST$``, a 22-character salt and a 31-character digest. The cost is limited to 4-15.
    return (
        re.fullmatch(r"\$2[aby]\$(0[4-9]|1[0-5])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}", stored_hash)
        is not None
    )


def _verify_bcrypt(password: str, stored_hash: str) -> bool:
    try:
        import bcrypt  # noqa: PLC0415 - optional
    except ImportError:
        raise RaftkvError(
            f"this node needs bcrypt to verify passwords imported from etcd. {format_install_hint('etcd')}"
        ) from None
    # etcd ignored the rest of a long password, whereas bcrypt 5 raises an error.
    truncated = password.encode("utf-8", "surrogatepass")[:_BCRYPT_MAX_PASSWORD_BYTES]
    return bcrypt.checkpw(truncated, stored_hash.encode())


def _scrypt(password: str, salt: bytes, n: int, r: int, p: int) -> bytes:
    raw = password.encode("utf-8", "surrogatepass")
    return hashlib.scrypt(raw, salt=salt, n=n, r=r, p=p, maxmem=_MAX_MEMORY_BYTES, dklen=_DIGEST_BYTES)


def _encode_base64(data: bytes) -> str:
    return b64encode(data).decode()


# Verified in place of an empty hash; see ``verify_password``.
_DUMMY_HASH = _format_scrypt_hash(bytes(_SALT_BYTES), bytes(_DIGEST_BYTES))


class PasswordVerifier:
    """Verifies passwords on one node, and rate-limits login attempts."""

    def __init__(self) -> None:
        self._hashing_lock = asyncio.Lock()
        self._pending_checks: dict[_PasswordCheckKey, asyncio.Task[bool]] = {}
        # The number of checks in progress per source. Each address's total is under ``_ANY_USER``.
        self._pending_count_by_source = Counter[LoginSource]()
        # The number of logins that are waiting for another login's check, per address.
        self._shared_logins_by_address = Counter[str]()
        self._failure_windows: dict[LoginSource, _FailureWindow] = {}

    def check_rate_limit(self, source: LoginSource) -> None:
        """Raise ``TooManyLogins`` if ``source`` may not try a password now.

        NB: call this even for a password that is known to be correct. Otherwise the error itself would reveal
        that a guess was wrong, and an attacker could guess at an unlimited rate.
        """
        if not (self._failure_windows or self._pending_checks):
            return
        self._raise_if_locked_out(source)
        address, _ = source
        # Each pending check may fail, so the limit on a source's failures also limits its pending checks.
        if (
            self._pending_count_by_source[source] >= _MAX_FAILURES_PER_SOURCE
            or self._pending_count_by_source[address, _ANY_USER] >= _MAX_PENDING_CHECKS_PER_ADDRESS
            or self._shared_logins_by_address[address] >= _MAX_SHARED_LOGINS_PER_ADDRESS
        ):
            raise _make_too_many_pending_logins_error()

    async def verify(self, source: LoginSource, password: str, stored_hash: str) -> bool:
        """Return whether ``password`` matches ``stored_hash``. Raises ``TooManyLogins``."""
        self.check_rate_limit(source)
        address, user = source
        check_key = _PasswordCheckKey(user, password, stored_hash)
        task = self._pending_checks.get(check_key)
        if task is not None:
            self._shared_logins_by_address[address] += 1
            try:
                return await asyncio.shield(task)
            finally:
                _decrement_count(self._shared_logins_by_address, address)
        if len(self._pending_checks) >= _MAX_PENDING_CHECKS:
            # Count this as a failed guess. The caller caches correct passwords (``sessions.py``), so even
            # this rejection can reveal that the guess was wrong.
            self._record_failed_login(source)
            raise _make_too_many_pending_logins_error()
        self._pending_count_by_source.update([source, _make_per_address_key(source)])

        # Shield the task: cancelling the request doesn't stop the thread, so the attempt must still count.
        task = self._pending_checks[check_key] = asyncio.create_task(
            self._verify_and_record_outcome(source, password, stored_hash)
        )
        task.add_done_callback(partial(self._on_check_done, check_key))
        return await asyncio.shield(task)

    def _on_check_done(self, check_key: _PasswordCheckKey, task: asyncio.Task[bool]) -> None:
        del self._pending_checks[check_key]
        if not task.cancelled():
            # Mark the exception as retrieved, because no request may be awaiting the task anymore.
            task.exception()

    async def _verify_and_record_outcome(self, source: LoginSource, password: str, stored_hash: str) -> bool:
        try:
            async with self._hashing_lock:
                # Check again, because other attempts may have failed during the wait for the lock.
                self._raise_if_locked_out(source)
                is_correct = await asyncio.to_thread(verify_password, password, stored_hash)
            if is_correct:
                self._failure_windows.pop(source, None)
            else:
                self._record_failed_login(source)
        finally:
            _decrement_count(self._pending_count_by_source, source)
            _decrement_count(self._pending_count_by_source, _make_per_address_key(source))
        return is_correct

    def _record_failed_login(self, source: LoginSource) -> None:
        self._increment_failures(source)
        self._increment_failures(_make_per_address_key(source))

    def _raise_if_locked_out(self, source: LoginSource) -> None:
        now_s = asyncio.get_running_loop().time()
        for key, limit in (
            (source, _MAX_FAILURES_PER_SOURCE),
            (_make_per_address_key(source), _MAX_FAILURES_PER_ADDRESS),
        ):
            failures, window_ends_at_s = self._failure_windows.get(key, _NO_FAILURES)
            if failures >= limit and now_s < window_ends_at_s:
                raise TooManyLogins(
                    f"{failures} logins have failed from this address: wait, then try again",
                    retry_after_ms=round((window_ends_at_s - now_s) * 1000),
                )

    def _increment_failures(self, source: LoginSource) -> None:
        now_s = asyncio.get_running_loop().time()
        failures, window_ends_at_s = self._failure_windows.pop(source, _NO_FAILURES)
        if now_s >= window_ends_at_s:
            failures = 0
            window_ends_at_s = now_s + _FAILURE_WINDOW_S
        # Evict the sources whose last failure is oldest.
        while len(self._failure_windows) >= _MAX_TRACKED_SOURCES:
            del self._failure_windows[next(iter(self._failure_windows))]
        self._failure_windows[source] = _FailureWindow(failures + 1, window_ends_at_s)


def _make_per_address_key(source: LoginSource) -> LoginSource:
    """Return the key under which all logins from the address of ``source`` are counted together."""
    address, _ = source
    return address, _ANY_USER


def _make_too_many_pending_logins_error() -> TooManyLogins:
    return TooManyLogins("too many clients are logging in with passwords", retry_after_ms=5000)


def _decrement_count(counts: Counter[Any], key: Hashable) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
