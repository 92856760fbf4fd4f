"""Login tokens, which clients of etcd's API obtain in exchange for a password.

Tokens are recorded in the state machine's *login table*. Like the log, it contains only their digests. A node
accepts a token until it has been idle on that node for an hour, the table evicts it, or the password changes.

A user's logins on one node in quick succession share one token. This limits how fast a user, even one without
any permissions, can fill the log or evict other users' tokens from the login table.
"""

import asyncio
from hashlib import sha256
from secrets import token_urlsafe
from typing import NamedTuple

from raftkv.database.auth.accounts import AccountStore
from raftkv.database.auth.sessions import Session
from raftkv.database.executor import CommandExecutor
from raftkv.state_machine.commands.commands import EtcdEnvelope
from raftkv.state_machine.commands.etcd import EtcdLogin
from raftkv.state_machine.engine.machine import KvMachine

ETCD_LOGIN_PREFIX = "login."
MAX_TOKEN_IDLE_MS = 3_600_000

# Logins within this period share a token. Keep it short, because a client whose token is missing on some node
# can only recover by getting a new token.
_TOKEN_REUSE_S = 5.0


class _IssuedToken(NamedTuple):
    token: str
    # The digest of the user's stored password hash, so that a password change invalidates the token.
    password_digest: bytes
    issued_at_s: float  # the event loop's time


class EtcdTokenProvider:
    """Issues and validates etcd login tokens on one node."""

    def __init__(self, executor: CommandExecutor, accounts: AccountStore, machine: KvMachine) -> None:
        self._executor = executor
        self._accounts = accounts
        self._machine = machine
        # The most recently issued token, by user.
        self._latest_tokens: dict[str, _IssuedToken] = {}

    async def issue_token(self, session: Session, deadline: float) -> str:
        """Return a token for a user whose password was just verified."""
        # The password may have changed while it was being verified.
        session.require_valid()
        user = session.user
        password_digest = self._get_password_digest(user)
        now_s = asyncio.get_running_loop().time()
        issued = self._latest_tokens.get(user)
        if (
            issued is None
            or issued.password_digest != password_digest
            or now_s - issued.issued_at_s >= _TOKEN_REUSE_S
        ):
            issued = self._latest_tokens[user] = _IssuedToken(
                ETCD_LOGIN_PREFIX + token_urlsafe(24), password_digest, now_s
            )
        # Replicate the token, unless it is already in the login table.
        if not self.validate_and_touch_token(issued.token):
            command = EtcdEnvelope(EtcdLogin(_hash_secret(issued.token), user, password_digest))
            await self._executor.execute(command, deadline=deadline)
        return issued.token

    def validate_and_touch_token(self, token: str) -> bool:
        """Return whether the token is known and unexpired on this node. If so, reset its idle timer."""
        logins = self._machine.etcd.logins
        digest = _hash_secret(token)
        login = logins.get(digest)
        now_ms, _ = self._executor.node_interface.cluster_time()
        if login is None or now_ms - login.last_used_at_ms > MAX_TOKEN_IDLE_MS:
            return False
        login.last_used_at_ms = max(login.last_used_at_ms, now_ms)
        logins.move_to_end(digest)
        return True

    def create_session(self, token: str) -> Session:
        """Create a session for a token that ``validate_and_touch_token`` has accepted."""
        login = self._machine.etcd.logins[_hash_secret(token)]
        return Session(
            self._accounts,
            login.user,
            f"the password of {login.user}",
            lambda: self._get_password_digest(login.user) == login.password_digest,
        )

    def _get_password_digest(self, user_name: str) -> bytes:
        user = self._accounts.get_user(user_name)
        return b"" if user is None else _hash_secret(user.password_hash)


def _hash_secret(text: str) -> bytes:
    return sha256(text.encode("utf-8", "surrogatepass")).digest()
