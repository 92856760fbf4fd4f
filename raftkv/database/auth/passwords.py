"""Passwords: hashed with scrypt, and protected against guessing.

Hashing a password takes a fraction of a second and 16 MiB on purpose. So passwords are hashed in a thread,
one at a time. The number of waiting checks is limited, and one address may have half of them. Logins with the
same user and password share one check. Failures are counted by client address, so one client can't lock out
another.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Hashable
from functools import partial
from hmac import compare_digest
from secrets import token_bytes
from typing import Any

from raftkv.errors import RaftkvError, TooManyLogins, format_install_hint

MAX_PASSWORD_CHARS = 1024

# OWASP recommends these costs for 16 MiB.
_SCRYPT_N = 1 << 14
_SCRYPT_R = 8
_SCRYPT_P = 5
_MAX_MEMORY_BYTES = 64 << 20
_MAX_WAITING = 100

# These two limits are for one client address.
_MAX_WAITING_PER_ADDRESS = 50
_MAX_SHARING_PER_ADDRESS = 1_000

# A user may fail this often from one address within ``_FAILURE_WINDOW_S``.
_MAX_FAILURES = 10
_MAX_FAILURES_PER_ADDRESS = 100
_FAILURE_WINDOW_S = 60.0

# Failures are remembered for this many pairs of address and user.
_MAX_TRACKED_SOURCES = 10_000

LoginSource = tuple[str, str]
"""The address of a client, and the user's name that it gives."""

# This name stands for all users of an address. No real user can have it.
_ANY_USER = "\0"


def hash_password(password: str) -> str:
    """Returns the password's hash as it is stored: ``scrypt$N$R$P$SALT$HASH``. Blocks for a while."""
    salt = token_bytes(16)
    made = _scrypt(password, salt, _SCRYPT_N, _SCRYPT_R, _SCRYPT_P)
    return "$".join(
        ["scrypt", str(_SCRYPT_N), str(_SCRYPT_R), str(_SCRYPT_P), _encode_base64(salt), _encode_base64(made)]
    )


def verify_password(password: str, stored: str) -> bool:
    """Returns whether ``stored`` is the hash of ``password``.

    It takes just as long if ``stored`` is "", so that the duration doesn't reveal which users exist.
    """
    if stored.startswith("$"):
        return _verify_bcrypt(password, stored)
    _, n, r, p, salt, expected = (stored or _DUMMY_HASH).split("$")
    made = _scrypt(password, b64decode(salt), int(n), int(r), int(p))
    return compare_digest(made, b64decode(expected)) and bool(stored)


def is_bcrypt(stored: str) -> bool:
    """Returns whether ``stored`` is a bcrypt hash from etcd that can be checked within seconds."""
    return (
        re.fullmatch(r"\$2[aby]\$(0[4-9]|1[0-5])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}", stored)
        is not None
    )


def _verify_bcrypt(password: str, stored: str) -> bool:
    try:
        import bcrypt  # noqa: PLC0415 - optional
    except ImportError:
        raise RaftkvError(
            f"for etcd's passwords, this node needs bcrypt. {format_install_hint('etcd')}"
        ) from None
    # NB: etcd has ignored what follows 72 bytes, and bcrypt 5 raises an error for it.
    return bcrypt.checkpw(password.encode("utf-8", "surrogatepass")[:72], stored.encode())


def _scrypt(password: str, salt: bytes, n: int, r: int, p: int) -> bytes:
    raw = password.encode("utf-8", "surrogatepass")
    return hashlib.scrypt(raw, salt=salt, n=n, r=r, p=p, maxmem=_MAX_MEMORY_BYTES, dklen=32)


def _encode_base64(data: bytes) -> str:
    return b64encode(data).decode()


_DUMMY_HASH = "$".join(
    [
        "scrypt",
        str(_SCRYPT_N),
        str(_SCRYPT_R),
        str(_SCRYPT_P),
        _encode_base64(bytes(16)),
        _encode_base64(bytes(32)),
    ]
)


class PasswordVerifier:
    """Checks passwords for one node."""

    def __init__(self) -> None:
        self._hashing_lock = asyncio.Lock()
        # These are the checks in progress, by user, password and stored hash.
        self._pending_checks: dict[tuple[str, str, str], asyncio.Task[bool]] = {}
        # These count the checks in progress by source, and also under ``_ANY_USER`` for each address.
        self._pending_counts = Counter[LoginSource]()
        # These count the logins that share the check of another login, by address.
        self._sharing_counts = Counter[str]()
        # For each source, this has the number of failures and the time at which they are forgotten.
        self._failures: dict[LoginSource, tuple[int, float]] = {}

    def check_rate_limit(self, source: LoginSource) -> None:
        """Raises ``TooManyLogins`` if ``source`` may not try a password now.

        NB: call it for a password that is known to be right, too. Otherwise the error would tell a client
        that its guess was wrong, and it could guess at any rate.
        """
        if not (self._failures or self._pending_checks):
            return
        self._check_lockout(source)
        waiting, (address, _) = self._pending_counts, source
        if (
            waiting[source] >= _MAX_FAILURES
            or waiting[address, _ANY_USER] >= _MAX_WAITING_PER_ADDRESS
            or self._sharing_counts[address] >= _MAX_SHARING_PER_ADDRESS
        ):
            raise _too_many_logins_error()

    async def verify(self, source: LoginSource, password: str, stored: str) -> bool:
        """Whether ``stored`` is the hash of ``password``. Raises ``TooManyLogins``."""
        self.check_rate_limit(source)
        address, user = source
        if (checking := self._pending_checks.get(login := (user, password, stored))) is not None:
            self._sharing_counts[address] += 1
            try:
                return await asyncio.shield(checking)
            finally:
                _decrement_count(self._sharing_counts, address)
        if len(self._pending_checks) >= _MAX_WAITING:
            # A right password might have been accepted without a check, so this counts as a guess.
            self._record_failed_login(source)
            raise _too_many_logins_error()
        self._pending_counts.update([source, (address, _ANY_USER)])

        # NB: a client that cancels its request doesn't stop the thread, so its attempt must still count.
        checking = self._pending_checks[login] = asyncio.create_task(
            self._verify_in_thread(source, password, stored)
        )
        checking.add_done_callback(partial(self._on_check_done, login))
        return await asyncio.shield(checking)

    def _on_check_done(self, login: tuple[str, str, str], checking: asyncio.Task[bool]) -> None:
        del self._pending_checks[login]
        if not checking.cancelled():
            # Retrieve the exception, because the client may be gone.
            checking.exception()

    async def _verify_in_thread(self, source: LoginSource, password: str, stored: str) -> bool:
        try:
            async with self._hashing_lock:
                # The checks that this one waited for may have failed.
                self._check_lockout(source)
                is_right = await asyncio.to_thread(verify_password, password, stored)
            if is_right:
                self._failures.pop(source, None)
            else:
                self._record_failed_login(source)
        finally:
            _decrement_count(self._pending_counts, source)
            _decrement_count(self._pending_counts, (source[0], _ANY_USER))
        return is_right

    def _record_failed_login(self, source: LoginSource) -> None:
        self._increment_failures(source)
        self._increment_failures((source[0], _ANY_USER))

    def _check_lockout(self, source: LoginSource) -> None:
        now_s = asyncio.get_running_loop().time()
        for each, most in ((source, _MAX_FAILURES), ((source[0], _ANY_USER), _MAX_FAILURES_PER_ADDRESS)):
            failures, until_s = self._failures.get(each, (0, 0.0))
            if failures >= most and now_s < until_s:
                raise TooManyLogins(
                    f"{failures} logins have failed from this address: wait, then try again",
                    retry_after_ms=round((until_s - now_s) * 1000),
                )

    def _increment_failures(self, source: LoginSource) -> None:
        now_s = asyncio.get_running_loop().time()
        failures, until_s = self._failures.pop(source, (0, 0.0))
        if now_s >= until_s:
            failures = 0
            until_s = now_s + _FAILURE_WINDOW_S
        while len(self._failures) >= _MAX_TRACKED_SOURCES:
            del self._failures[next(iter(self._failures))]
        self._failures[source] = failures + 1, until_s


def _too_many_logins_error() -> TooManyLogins:
    return TooManyLogins("too many clients are logging in with passwords", retry_after_ms=5000)


def _decrement_count(counts: Counter[Any], key: Hashable) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
