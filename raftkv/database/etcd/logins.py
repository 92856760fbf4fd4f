"""The tokens that etcd's clients get for a password. Every node accepts them, until they were unused there
for an hour, or the password changes. Only their digests enter the log.
"""

from __future__ import annotations

from hashlib import sha256
from secrets import token_urlsafe
from typing import TYPE_CHECKING

from raftkv.database.sessions import Session
from raftkv.kv.etcd.commands import EtcdStep, encode
from raftkv.kv.machine import KvMachine

if TYPE_CHECKING:
    from raftkv.database.database import Database

PREFIX = "login."
MAX_IDLE_MS = 3_600_000


class EtcdLogins:
    def __init__(self, database: Database, machine: KvMachine) -> None:
        self._database = database
        self._machine = machine

    async def create(self, session: Session, deadline: float) -> str:
        """A token for a user whose password was just checked."""
        _ = session.access  # NB: the password may have changed while it was being checked
        token = PREFIX + token_urlsafe(24)
        command = encode([EtcdStep.LOGIN, _digest(token), session.user, self._password(session.user)])
        await self._database.execute(command, deadline=deadline, feature="etcd")
        return token

    def use(self, token: str) -> bool:
        """Whether this node knows the token. If so, its hour begins again."""
        logins, digest = self._machine.etcd.logins, _digest(token)
        login, (now_ms, _) = logins.get(digest), self._database.service.cluster_time()
        if login is None or now_ms - login.used_ms > MAX_IDLE_MS:
            return False
        login.used_ms = max(login.used_ms, now_ms)
        logins.move_to_end(digest)
        return True

    def session(self, token: str) -> Session:
        """Of a token that is in ``use``."""
        login = self._machine.etcd.logins[_digest(token)]
        return Session(
            self._database.accounts,
            login.user,
            f"the password of {login.user}",
            lambda: self._password(login.user) == login.password,
        )

    def _password(self, name: str) -> bytes:
        user = self._database.accounts.user(name)
        return b"" if user is None else _digest(user.password)


def _digest(text: str) -> bytes:
    return sha256(text.encode("utf-8", "surrogatepass")).digest()
