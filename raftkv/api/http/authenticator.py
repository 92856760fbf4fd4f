"""Identifies the user of a request, by the ``Authorization`` header or else by the client certificate.

A request that another group forwards has its user's header, or the name that a node has read in the user's
certificate. The node's own certificate gives such a request no rights.

A user's database is cached by the header, so that a client's login is checked only once. The cache stays
correct: a session always has the current permissions, and knows when its credentials have ended.
"""

from __future__ import annotations

import asyncio
import binascii
from base64 import b64decode
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast
from urllib.parse import quote, unquote

from aiohttp import web
from multidict import MultiMapping

from raftkv.api.http.audit import AuditRecord
from raftkv.api.http.connection import HttpConnection, get_client_address
from raftkv.base.certificate_names import NODE_URI, get_common_name, is_node_certificate
from raftkv.base.cluster_id import CERT_NAME_HEADER, FORWARDED_HEADER, NODE_TOKEN_HEADER, SENDER_HEADER
from raftkv.database import NodeDatabase
from raftkv.database.auth.accounts import ROOT
from raftkv.database.auth.etcd_logins import ETCD_LOGIN_PREFIX
from raftkv.database.auth.passwords import LoginSource
from raftkv.database.auth.sessions import Authenticator, Session, looks_like_token
from raftkv.database.authorized import UserDatabase
from raftkv.errors import Unauthenticated

AUTHORIZATION_HEADER = "Authorization"

# A node has several tokens while the root token is being replaced.
_MAX_NODE_TOKENS = 16
_MAX_CACHED_CREDENTIALS = 10_000

# This prefix marks the cached tokens that only etcd's API accepts. No header can contain it.
_ETCD_ONLY_PREFIX = "\n"


class RequestAuthenticator:
    """Checks credentials for all APIs of a node. ``database`` has no user's restrictions."""

    def __init__(self, database: NodeDatabase) -> None:
        self.database = database
        self._authentication = Authenticator(database.accounts)

        # The key is the header's value, or a NUL and the name in a certificate, or two NULs for a node's
        # certificate.
        self._cache: dict[str, UserDatabase] = {}

    def _get_cached_user(self, headers: MultiMapping[str]) -> UserDatabase | None:
        """Return the user's database if the header was accepted before, or None if it must be checked."""
        found = self._cache.get(headers.get(AUTHORIZATION_HEADER, ""))
        if found is None or not found.session.is_valid or len(headers.getall(AUTHORIZATION_HEADER)) > 1:
            return None
        return found

    def authenticate_certificate(self, transport: Any) -> UserDatabase | None:
        """Return the database of the user that a client certificate names, or None without a certificate.

        Raises ``Unauthenticated``.
        """
        return self._authenticate_common_name(get_common_name(transport.get_extra_info("peercert")))

    def _authenticate_common_name(self, name: str) -> UserDatabase | None:
        """Return the database of the user that a verified certificate names, or None if ``name`` is empty."""
        return (
            self._authenticate_cached(f"\0{name}", self._authentication.authenticate_certificate, name)
            if name
            else None
        )

    def is_forwarded_by_node(self, http: web.BaseRequest) -> bool:
        """Whether a node has forwarded the request, as its certificate or the root token proves."""
        if FORWARDED_HEADER not in http.headers:
            return False
        tokens = http.headers.get(NODE_TOKEN_HEADER, "").split()[:_MAX_NODE_TOKENS]
        return is_node_certificate(_get_peer_certificate(http.transport)) or any(
            map(self._authentication.is_root_token, tokens)
        )

    def resolve_client_address(self, http: web.BaseRequest) -> str:
        """The address of the client, also of a forwarded request."""
        return (
            http.headers[FORWARDED_HEADER]
            if self.is_forwarded_by_node(http)
            else get_client_address(http.transport)
        )

    def needs_account_lookup(self, http: web.BaseRequest) -> bool:
        """Whether the accounts must verify the request's credentials.

        They needn't verify the root token, or the certificate of a node.
        """
        if AUTHORIZATION_HEADER not in http.headers:
            return CERT_NAME_HEADER in http.headers or _get_certificate_name(http.transport) not in (
                None,
                NODE_URI,
            )
        return not self._has_root_token(http)

    def etcd_needs_account_lookup(self, token: str, transport: Any) -> bool:
        """Whether the accounts must verify a call's token, or else the client's certificate."""
        if not token:
            return bool(_get_peer_certificate(transport))
        return not self._authentication.is_root_token(token.removeprefix("Bearer "))

    def _has_root_token(self, http: web.BaseRequest) -> bool:
        scheme, _, token = http.headers.get(AUTHORIZATION_HEADER, "").partition(" ")
        if scheme.lower() == "basic":
            name, password = _parse_basic_auth(token)
            return name == ROOT and self._authentication.is_root_token(password)
        return scheme.lower() == "bearer" and self._authentication.is_root_token(token.strip())

    async def authenticate(self, http: web.BaseRequest) -> UserDatabase:
        """The database of the user that sends ``http``. Raises ``Unauthenticated`` and ``TooManyLogins``."""
        given = http.headers.getall(AUTHORIZATION_HEADER, ())
        if CERT_NAME_HEADER in http.headers and not self.is_forwarded_by_node(http):
            raise Unauthenticated(f"only nodes may send {CERT_NAME_HEADER}, with requests that they forward")
        name = (
            http.headers.get(CERT_NAME_HEADER)
            if FORWARDED_HEADER in http.headers
            else _get_certificate_name(http.transport)
        )

        # In a call between groups, the token may be valid only in the sender's group.
        is_call = SENDER_HEADER in http.headers and FORWARDED_HEADER not in http.headers
        if name == NODE_URI and (is_call or not given):
            return self._authenticate_cached("\0\0", self._authentication.create_node_session)
        if not given:
            found = self._authenticate_common_name(unquote(name or ""))
            if found is None:
                raise Unauthenticated(
                    "this cluster requires credentials: send a token, or a user and a password"
                )
            return found
        if len(given) > 1:
            raise Unauthenticated(f"the request has {len(given)} {AUTHORIZATION_HEADER} headers: send one")
        if (known := self._get_cached_user(http.headers)) is not None:
            if known.session.has_password:
                self._throttle_password_login(http, known.session)
            return known
        scheme, _, credentials = given[0].partition(" ")
        match scheme.lower():
            case "bearer":
                session = self._authentication.authenticate_token(credentials.strip())
            case "basic":
                name, password = _parse_basic_auth(credentials)
                session = await self._authentication.authenticate_password(
                    (self.resolve_client_address(http), name), password
                )
                if (connection := _get_connection(http)) is not None:
                    connection.password_session = session
            case _:
                raise Unauthenticated(
                    f"{AUTHORIZATION_HEADER} must be: Bearer TOKEN, or Basic with a user and a password"
                )
        return self._cache_session(given[0], session)

    def _throttle_password_login(self, http: web.BaseRequest, session: Session) -> None:
        """Apply the throttle on password guessing, unless this connection has already logged in."""
        connection = _get_connection(http)
        if connection is None or connection.password_session is not session:
            self._authentication.password_verifier.check_rate_limit(
                (self.resolve_client_address(http), session.user)
            )
        if connection is not None:
            connection.password_session = session

    async def log_in(self, source: LoginSource, password: str, timeout_s: float) -> tuple[str, UserDatabase]:
        """Log in to etcd's API, and return a token and the user's database.

        If ``password`` is itself a token of the user, that token is returned. Raises the same errors as
        ``authenticate``.
        """
        if (session := self._authentication.try_user_token(source[1], password)) is not None:
            return password, UserDatabase(self.database, session)
        session = await self._authentication.authenticate_password(source, password)
        token = await self.database.etcd_tokens.issue_token(
            session, asyncio.get_running_loop().time() + timeout_s
        )
        return token, UserDatabase(self.database, session)

    async def authenticate_etcd_token(self, token: str, deadline: float) -> UserDatabase:
        """Return the database for a token from ``log_in``, or any raftkv token. Raises
        ``Unauthenticated``.
        """
        logins = self.database.etcd_tokens
        is_login = token.startswith(ETCD_LOGIN_PREFIX)
        if is_login and not logins.touch_token(token):
            # Another node may have just created the token.
            await self.database.accounts.catch_up(deadline)
            if not logins.touch_token(token):
                raise Unauthenticated("the token is unknown, or has expired")
        found = self._cache.get(name := _ETCD_ONLY_PREFIX + token)
        if found is None:
            session = (
                logins.create_session(token)
                if is_login
                else self._authentication.authenticate_token(token.removeprefix("Bearer "))
            )
            found = self._cache_session(name, session)
        _ = found.session.permissions
        return found

    def _authenticate_cached(
        self, credentials: str, check: Callable[..., Session], *user: str
    ) -> UserDatabase:
        known = self._cache.get(credentials)
        if known is not None and known.session.is_valid:
            return known
        return self._cache_session(credentials, check(*user))

    def _cache_session(self, credentials: str, session: Session) -> UserDatabase:
        if len(self._cache) >= _MAX_CACHED_CREDENTIALS:
            self._cache.clear()
        found = self._cache[credentials] = UserDatabase(self.database, session)
        return found


class HttpCredentials:
    """The ``admission.RequestCredentials`` in an HTTP request. Its user is noted in ``record``."""

    __slots__ = ("_audit_record", "_authenticator", "_http")

    def __init__(self, logins: RequestAuthenticator, http: web.BaseRequest, record: AuditRecord) -> None:
        self._authenticator = logins
        self._http = http
        self._audit_record = record

    def needs_account_lookup(self) -> bool:
        return self._authenticator.needs_account_lookup(self._http)

    def may_be_newly_created(self) -> bool:
        scheme, _, token = self._http.headers.get(AUTHORIZATION_HEADER, "").partition(" ")
        return looks_like_token(token.strip()) if scheme.lower() == "bearer" else self.needs_account_lookup()

    async def authenticate(self, deadline: float) -> UserDatabase:
        """Raises the errors of ``RequestAuthenticator.authenticate``, and ``GroupNotInStore``."""
        logins = self._authenticator
        http = self._http
        database = await logins.authenticate(http)

        # The forwarding node has already counted the request towards the user's limits.
        if FORWARDED_HEADER in http.headers and logins.is_forwarded_by_node(http):
            session = replace(database.session, counts_toward_limits=False)

            # The user's name may be vouched for only by the node's own token, which can be revoked.
            if CERT_NAME_HEADER in http.headers:
                session = session.with_validity_check(lambda: logins.is_forwarded_by_node(http))
            database = UserDatabase(logins.database, session)
        self._audit_record.database = database
        if not (database.session.is_root or database.sharding.has_store_accounts):
            # This group no longer gets changes of the accounts, so the user may have been deleted.
            database.sharding.require_member()
        return database


def build_identity_headers(connection: HttpConnection, authorization: str | None) -> dict[str, str]:
    """Return the headers that tell another group who sent a request, and with which credentials."""
    headers = {FORWARDED_HEADER: connection.client}
    if authorization:
        headers[AUTHORIZATION_HEADER] = authorization
    if (name := _get_certificate_name(connection.transport)) is not None:
        headers[CERT_NAME_HEADER] = name
    return headers


def _get_connection(http: web.BaseRequest) -> HttpConnection | None:
    """Return the request's connection, or None if the client is gone."""
    return None if http.transport is None else cast(HttpConnection, http.transport.get_protocol())


def _get_certificate_name(transport: Any) -> str | None:
    """Return the percent-encoded name in the client's certificate, or None without a certificate.

    The name of a node's certificate is ``NODE_URI``.
    """
    if not (certificate := _get_peer_certificate(transport)):
        return None
    return NODE_URI if is_node_certificate(certificate) else quote(get_common_name(certificate), safe="")


def _get_peer_certificate(transport: Any) -> Any:
    """Return the client's certificate, if it has presented one."""
    return None if transport is None else transport.get_extra_info("peercert")


def _parse_basic_auth(credentials: str) -> tuple[str, str]:
    """Return the user and the password in Basic credentials (RFC 7617)."""
    try:
        name, separator, password = b64decode(credentials.strip(), validate=True).decode().partition(":")
    except (binascii.Error, ValueError):
        separator = ""
    if not separator:
        raise Unauthenticated(f"{AUTHORIZATION_HEADER}: Basic must be followed by USER:PASSWORD in base64")
    return name, password
