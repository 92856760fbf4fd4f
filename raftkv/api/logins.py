"""Whose request it is: the ``Authorization`` header says it, or else the connection's client certificate.

A user's database is remembered by the header, so that a client pays for its login once. It stays correct: a
session always has the current permissions, and knows when its credentials have ended.
"""

from __future__ import annotations

import asyncio
import binascii
from base64 import b64decode
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

from aiohttp import web
from multidict import MultiMapping

from raftkv.api.connection import Connection
from raftkv.certificate_names import common_name, is_node
from raftkv.database import Database
from raftkv.database.accounts import ROOT
from raftkv.database.etcd.logins import PREFIX as LOGIN_PREFIX
from raftkv.database.passwords import Source
from raftkv.database.sessions import Authentication, Session
from raftkv.database.usage import Usage
from raftkv.database.user_database import UserDatabase
from raftkv.errors import RaftkvError, Unauthenticated

HEADER = "Authorization"
ACTING_USER = "Raftkv-User"
"""Of a request that a node of another group forwards: who has sent it to that node; "": it doesn't know."""

STATE_TIMEOUT_S = 0.5  # how long a request that shows the state waits for the latest users and tokens
_MAX_KNOWN = 10_000
_OF_ETCD = "\n"  # before a token that only etcd's API accepts: no header can have it


class Logins:
    def __init__(self, database: Database) -> None:
        self._database = database
        self._authentication = Authentication(database.accounts)
        # By what is in the header; a certificate's name after a NUL; a user that a node acts for after two.
        self._known: dict[str, UserDatabase] = {}

    def known(self, headers: MultiMapping[str]) -> UserDatabase | None:
        """The database of the user in a header that was accepted before; None: ``find`` must check it."""
        found = self._known.get(headers.get(HEADER, ""))
        if found is None or not found.session.is_valid or len(headers.getall(HEADER)) > 1:
            return None
        return found

    def of_certificate(self, transport: Any) -> UserDatabase | None:
        """The database of the user that a client certificate names; None: there is no certificate. Raises
        ``Unauthenticated``.
        """
        name = common_name(transport.get_extra_info("peercert"))
        return self._find_or_check(f"\0{name}", self._authentication.by_certificate, name) if name else None

    async def check(self, http: web.BaseRequest, deadline: float, *, shows_state: bool) -> UserDatabase:
        """As ``find``, but before, this node catches up with the changes of users and tokens if necessary.
        Raises as ``catch_up``, too.
        """
        is_write = http.method not in ("GET", "HEAD", "OPTIONS")
        if not self._database.accounts.are_known(for_write=is_write) and self._depends_on_accounts(http):
            await self.catch_up(deadline, shows_state=shows_state)
        return await self.find(http)

    async def catch_up(self, deadline: float, *, shows_state: bool) -> None:
        """``Accounts.catch_up``. ``shows_state``: without a quorum, what this node knows is enough."""
        with suppress(RaftkvError) if shows_state else nullcontext():
            await self._database.accounts.catch_up(deadline)

    def _depends_on_accounts(self, http: web.BaseRequest) -> bool:
        """False for the root token, and without credentials."""
        if HEADER not in http.headers:
            return http.transport is not None and bool(http.transport.get_extra_info("peercert"))
        return not self._has_root_token(http)

    def _has_root_token(self, http: web.BaseRequest) -> bool:
        scheme, _, token = http.headers.get(HEADER, "").partition(" ")
        if scheme.lower() == "basic":
            name, password = _parse_basic(token)
            return name == ROOT and self._authentication.is_root(password)
        return scheme.lower() == "bearer" and self._authentication.is_root(token.strip())

    async def find(self, http: web.BaseRequest) -> UserDatabase:
        """The database of the user that sends ``http``. Raises ``Unauthenticated`` and ``TooManyLogins``."""
        given = http.headers.getall(HEADER, ())
        is_sent_by_node = http.transport is not None and is_node(http.transport.get_extra_info("peercert"))
        if http.headers.get(ACTING_USER, ROOT if is_sent_by_node else ""):
            return self._of_node(http, is_sent_by_node=is_sent_by_node)
        if not given:
            found = None if http.transport is None else self.of_certificate(http.transport)
            if found is None:
                raise Unauthenticated(
                    "this cluster requires credentials: send a token, or a user and a password"
                )
            return found
        if len(given) > 1:
            raise Unauthenticated(f"the request has {len(given)} {HEADER} headers: send one")
        if (known := self.known(http.headers)) is not None:
            return known
        scheme, _, credentials = given[0].partition(" ")
        match scheme.lower():
            case "bearer":
                session = self._authentication.by_token(credentials.strip())
            case "basic":
                name, password = _parse_basic(credentials)
                session = await self._authentication.by_password((http.remote or "", name), password)
            case _:
                raise Unauthenticated(f"{HEADER} must be: Bearer TOKEN, or Basic with a user and a password")
        return self._remember(given[0], session)

    async def log_in(self, source: Source, password: str, timeout_s: float) -> tuple[str, UserDatabase]:
        """A token for etcd's API: ``password`` itself, if that is one. Raises as ``find``."""
        if (session := self._authentication.by_token_of(source[1], password)) is not None:
            return password, UserDatabase(self._database, session)
        session = await self._authentication.by_password(source, password)
        token = await self._database.etcd_logins.create(
            session, asyncio.get_running_loop().time() + timeout_s
        )
        return token, UserDatabase(self._database, session)

    def knows_etcd_token(self, token: str) -> bool:
        """Whether it was accepted before."""
        return _OF_ETCD + token in self._known

    async def of_etcd_token(self, token: str, deadline: float) -> UserDatabase:
        """``token``: of ``log_in``, or any other of raftkv. Raises ``Unauthenticated``."""
        logins, is_login = self._database.etcd_logins, token.startswith(LOGIN_PREFIX)
        if is_login and not logins.use(token):
            await self._database.accounts.catch_up(deadline)  # another node may have just created it
            if not logins.use(token):
                raise Unauthenticated("the token is unknown, or has expired")
        found = self._known.get(name := _OF_ETCD + token)
        if found is None:
            session = (
                logins.session(token)
                if is_login
                else self._authentication.by_token(token.removeprefix("Bearer "))
            )
            found = self._remember(name, session)
        _ = found.session.access
        return found

    def _of_node(self, http: web.BaseRequest, *, is_sent_by_node: bool) -> UserDatabase:
        """The database of the user that another node acts for; without one, an administrator's."""
        if not (is_sent_by_node or self._has_root_token(http)):
            raise Unauthenticated(
                f"only nodes may send {ACTING_USER}: with their certificate, or the root token"
            )
        user = http.headers.get(ACTING_USER, ROOT)
        return self._find_or_check(f"\0\0{user}", self._authentication.by_node, user)

    def _find_or_check(self, credentials: str, check: Callable[[str], Session], user: str) -> UserDatabase:
        known = self._known.get(credentials)
        if known is not None and known.session.is_valid:
            return known
        return self._remember(credentials, check(user))

    def _remember(self, credentials: str, session: Session) -> UserDatabase:
        if len(self._known) >= _MAX_KNOWN:
            self._known.clear()
        found = self._known[credentials] = UserDatabase(self._database, session)
        return found


def count(usage: Usage, connection: Connection) -> None:
    """Count a request on ``connection``, which belongs to the user who sent the last one. Raises
    ``UserLimit``.
    """
    if connection.usage is not usage and connection.usage is not None:
        connection.usage.disconnected(connection)
    usage.request(connection, asyncio.get_running_loop().time())
    connection.usage = usage


def _parse_basic(credentials: str) -> tuple[str, str]:
    """User and password (RFC 7617)."""
    try:
        name, separator, password = b64decode(credentials.strip(), validate=True).decode().partition(":")
    except (binascii.Error, ValueError):
        separator = ""
    if not separator:
        raise Unauthenticated(f"{HEADER}: Basic must be followed by USER:PASSWORD in base64")
    return name, password
