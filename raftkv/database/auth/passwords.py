"""Passwords: hashed with scrypt, and protected against guessing.

Hashing one takes a fraction of a second and 16 MiB on purpose. So it is done in a thread, one at a time,
and only so many may wait, of one address half of them. Failures are counted by client address. So one client
can't lock out another.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from base64 import b64decode, b64encode
from collections import Counter
from hmac import compare_digest
from secrets import token_bytes

from raftkv.errors import RaftkvError, TooManyLogins

MAX_CHARS = 1024
_N, _R, _P = 1 << 14, 8, 5  # the costs that OWASP recommends for 16 MiB
_MAX_MEMORY_BYTES = 64 << 20
_MAX_WAITING = 50
_MAX_WAITING_OF_ONE = 25  # address
_MAX_FAILURES = 10  # of a user from one address, in ``_WINDOW_S``
_MAX_FAILURES_OF_ADDRESS = 100
_WINDOW_S = 60.0
_MAX_COUNTED = 10_000  # pairs of client and user

Source = tuple[str, str]
"""The address of a client, and the user's name that it gives."""
_ANY = "\0"  # counts all names: no user is called this


def hashed(password: str) -> str:
    """As it is stored: ``scrypt$N$R$P$SALT$HASH``. Blocks for a while."""
    salt = token_bytes(16)
    made = _scrypt(password, salt, _N, _R, _P)
    return "$".join(["scrypt", str(_N), str(_R), str(_P), _text(salt), _text(made)])


def matches(password: str, stored: str) -> bool:
    """Whether ``stored`` is the hash of ``password``. Takes as long if it is "", so that the duration doesn't
    tell which users exist.
    """
    if stored.startswith("$"):
        return _matches_bcrypt(password, stored)
    _, n, r, p, salt, expected = (stored or _NOBODYS).split("$")
    made = _scrypt(password, b64decode(salt), int(n), int(r), int(p))
    return compare_digest(made, b64decode(expected)) and bool(stored)


def is_bcrypt(stored: str) -> bool:
    """Whether it is a hash of etcd that can be checked within seconds."""
    return (
        re.fullmatch(r"\$2[aby]\$(0[4-9]|1[0-5])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}", stored)
        is not None
    )


def _matches_bcrypt(password: str, stored: str) -> bool:
    try:
        import bcrypt  # noqa: PLC0415 - optional
    except ImportError:
        raise RaftkvError("for passwords from etcd, this node needs: pip install 'raftkv[etcd]'") from None
    # NB: etcd has ignored what follows 72 bytes, and bcrypt 5 raises an error for it.
    return bcrypt.checkpw(password.encode("utf-8", "surrogatepass")[:72], stored.encode())


def _scrypt(password: str, salt: bytes, n: int, r: int, p: int) -> bytes:
    raw = password.encode("utf-8", "surrogatepass")
    return hashlib.scrypt(raw, salt=salt, n=n, r=r, p=p, maxmem=_MAX_MEMORY_BYTES, dklen=32)


def _text(data: bytes) -> str:
    return b64encode(data).decode()


_NOBODYS = "$".join(["scrypt", str(_N), str(_R), str(_P), _text(bytes(16)), _text(bytes(32))])


class PasswordChecks:
    """Checks passwords for one node."""

    def __init__(self) -> None:
        self._one_at_a_time = asyncio.Lock()
        self._tasks: set[asyncio.Task[bool]] = set()
        self._waiting = Counter[str]()  # by address
        self._failures: dict[Source, tuple[int, float]] = {}  # how many, and when to forget them

    async def check(self, source: Source, password: str, stored: str) -> bool:
        """Whether ``stored`` is the hash of ``password``. Raises ``TooManyLogins``."""
        self._check_failures(source)
        waiting, (address, _) = self._waiting, source
        if waiting.total() >= _MAX_WAITING or waiting[address] >= _MAX_WAITING_OF_ONE:
            raise TooManyLogins("too many clients are logging in with passwords", retry_after_ms=5000)
        waiting[address] += 1
        # NB: a client that cancels its request doesn't stop the thread, so its attempt must still count.
        checking = asyncio.create_task(self._check(source, password, stored))
        self._tasks.add(checking)
        checking.add_done_callback(self._forget)
        return await asyncio.shield(checking)

    def _forget(self, checking: asyncio.Task[bool]) -> None:
        self._tasks.discard(checking)
        if not checking.cancelled():
            checking.exception()  # its client may be gone

    async def _check(self, source: Source, password: str, stored: str) -> bool:
        waiting, (address, _) = self._waiting, source
        try:
            async with self._one_at_a_time:
                self._check_failures(source)  # of those that it waited for
                is_right = await asyncio.to_thread(matches, password, stored)
            if is_right:
                self._failures.pop(source, None)
            else:
                self._note_failure(source)
                self._note_failure((address, _ANY))
        finally:
            waiting[address] -= 1
            if not waiting[address]:
                del waiting[address]
        return is_right

    def _check_failures(self, source: Source) -> None:
        now_s = asyncio.get_running_loop().time()
        for each, most in ((source, _MAX_FAILURES), ((source[0], _ANY), _MAX_FAILURES_OF_ADDRESS)):
            failures, until_s = self._failures.get(each, (0, 0.0))
            if failures >= most and now_s < until_s:
                raise TooManyLogins(
                    f"{failures} logins have failed from this address: wait, then try again",
                    retry_after_ms=round((until_s - now_s) * 1000),
                )

    def _note_failure(self, source: Source) -> None:
        now_s = asyncio.get_running_loop().time()
        failures, until_s = self._failures.pop(source, (0, 0.0))
        if now_s >= until_s:
            failures, until_s = 0, now_s + _WINDOW_S
        while len(self._failures) >= _MAX_COUNTED:
            del self._failures[next(iter(self._failures))]
        self._failures[source] = failures + 1, until_s
