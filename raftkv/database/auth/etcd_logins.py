"""The tokens that etcd's clients get for a password.

A node accepts a token until it has been unused there for an hour, or the password changes. Only the digests
of tokens enter the log.

Logins of a user that follow each other closely get the same token. So a user that logs in again and again,
even one without permissions, neither fills the log nor pushes the tokens of others out of their table.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from secrets import token_urlsafe
from typing import NamedTuple

from raftkv.database.auth.accounts import Accounts
from raftkv.database.auth.sessions import Session
from raftkv.database.executor import Executor
from raftkv.state_machine.commands.commands import Etcd
from raftkv.state_machine.commands.etcd import EtcdLogin
from raftkv.state_machine.engine.machine import KvMachine

PREFIX = "login."
MAX_IDLE_MS = 3_600_000

# Logins within this time share a token. Keep it short: a node that lacks the token only learns of a new one.
_SAME_TOKEN_S = 5.0


class _Issued(NamedTuple):
    token: str
    # This is the digest of the stored password: see ``EtcdLoginSession``.
    password: bytes
    at_s: float  # the event loop's time


class EtcdLogins:
    def __init__(self, executor: Executor, accounts: Accounts, machine: KvMachine) -> None:
        self._executor = executor
        self._accounts = accounts
        self._machine = machine
        # This has the latest token of each user.
        self._latest: dict[str, _Issued] = {}

    async def create(self, session: Session, deadline: float) -> str:
        """Returns a token for a user whose password was just checked."""
        # Reading ``access`` raises an error if the password changed while it was being checked.
        _ = session.access
        user = session.user
        password = self._password(session.user)
        now_s = asyncio.get_running_loop().time()
        issued = self._latest.get(user)
        if issued is None or issued.password != password or now_s - issued.at_s >= _SAME_TOKEN_S:
            issued = self._latest[user] = _Issued(PREFIX + token_urlsafe(24), password, now_s)
        if not self.use(issued.token):
            command = Etcd(EtcdLogin(_digest(issued.token), user, password))
            await self._executor.execute(command, deadline=deadline)
        return issued.token

    def use(self, token: str) -> bool:
        """Returns whether this node knows the token. If so, restarts the token's idle time."""
        logins = self._machine.etcd.logins
        digest = _digest(token)
        login, (now_ms, _) = logins.get(digest), self._executor.service.cluster_time()
        if login is None or now_ms - login.last_used_ms > MAX_IDLE_MS:
            return False
        login.last_used_ms = max(login.last_used_ms, now_ms)
        logins.move_to_end(digest)
        return True

    def session(self, token: str) -> Session:
        """Returns the session of a token that ``use`` has accepted."""
        login = self._machine.etcd.logins[_digest(token)]
        return Session(
            self._accounts,
            login.user,
            f"the password of {login.user}",
            lambda: self._password(login.user) == login.password_digest,
        )

    def _password(self, name: str) -> bytes:
        user = self._accounts.user(name)
        return b"" if user is None else _digest(user.password)


def _digest(text: str) -> bytes:
    return sha256(text.encode("utf-8", "surrogatepass")).digest()
