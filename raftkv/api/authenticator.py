"""Request authentication, by the ``Authorization`` header or, in its absence, the client certificate.

The result is an ``AuthorizedDatabase``: a view of the node's database that enforces the user's permissions.
Users are verified against the replicated accounts. Nodes identify themselves with a certificate that contains
``NODE_URI``, or with the root token from their configuration.

In a sharded store, a request forwarded by another Raft group carries the original client's address and
credentials (``build_identity_headers``). Such a request gets no permissions from the forwarding node's own
certificate.
"""

import asyncio
import binascii
from base64 import b64decode
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast
from urllib.parse import quote, unquote

from aiohttp import web
from multidict import MultiMapping

from raftkv.api.audit import AuditRecord
from raftkv.api.http.connection import HttpConnection, get_client_address
from raftkv.base.certificate_names import NODE_URI, get_common_name, is_node_certificate
from raftkv.database import NodeDatabase
from raftkv.database.auth.accounts import ROOT
from raftkv.database.auth.etcd_logins import ETCD_LOGIN_PREFIX
from raftkv.database.auth.passwords import LoginSource
from raftkv.database.auth.sessions import Authenticator, Session, looks_like_token
from raftkv.database.authorized import AuthorizedDatabase
from raftkv.errors import Unauthenticated
from raftkv.protocol.cluster_id import CERT_NAME_HEADER, FORWARDED_HEADER, NODE_TOKEN_HEADER, SENDER_HEADER

AUTHORIZATION_HEADER = "Authorization"

# A node sends several tokens while the root token is being rotated.
_MAX_NODE_TOKENS = 16
_MAX_CACHED_CREDENTIALS = 10_000

# The cache is keyed by the ``Authorization`` header. Certificates, and tokens that may be valid only in
# etcd's API, get keys that start with a character that is illegal in headers, so that a forged header can't
# match them.
_COMMON_NAME_CACHE_PREFIX = "\0"
_NODE_CERTIFICATE_CACHE_KEY = "\0\0"
_ETCD_CACHE_KEY_PREFIX = "\n"


class RequestAuthenticator:
    """Verifies credentials for all of a node's APIs. ``database`` is the node's unrestricted database."""

    def __init__(self, database: NodeDatabase) -> None:
        self.database = database
        self._credential_verifier = Authenticator(database.accounts)

        # Avoids verifying credentials for each request. It needs no invalidation, because each ``Session``
        # reflects the current permissions, and detects when its credentials are no longer valid.
        self._user_view_cache: dict[str, AuthorizedDatabase] = {}

    def _get_cached_user_view(self, headers: MultiMapping[str]) -> AuthorizedDatabase | None:
        """Return the cached view for the ``Authorization`` header, or None if it must be verified."""
        cached = self._user_view_cache.get(headers.get(AUTHORIZATION_HEADER, ""))
        if cached is None or not cached.session.is_valid or len(headers.getall(AUTHORIZATION_HEADER)) > 1:
            return None
        return cached

    def authenticate_certificate(self, transport: Any) -> AuthorizedDatabase | None:
        """Return the database for the user in the client certificate, or None if no certificate names one.

        Raises ``Unauthenticated``.
        """
        return self._authenticate_common_name(get_common_name(transport.get_extra_info("peercert")))

    def _authenticate_common_name(self, name: str) -> AuthorizedDatabase | None:
        """Return the database for a verified certificate's common name, or None if ``name`` is empty."""
        if not name:
            return None
        cache_key = _COMMON_NAME_CACHE_PREFIX + name
        cached = self._user_view_cache.get(cache_key)
        if cached is not None and cached.session.is_valid:
            return cached
        session = self._credential_verifier.authenticate_certificate(name)
        return self._create_and_cache_user_view(cache_key, session)

    def _authenticate_node(self) -> AuthorizedDatabase:
        """Return the database for a caller with a verified node certificate."""
        cached = self._user_view_cache.get(_NODE_CERTIFICATE_CACHE_KEY)
        if cached is not None and cached.session.is_valid:
            return cached
        session = self._credential_verifier.create_root_session_for_node()
        return self._create_and_cache_user_view(_NODE_CERTIFICATE_CACHE_KEY, session)

    def is_forwarded_by_node(self, request: web.BaseRequest) -> bool:
        """Return whether a node forwarded the request, as proven by a node certificate or the root token."""
        if FORWARDED_HEADER not in request.headers:
            return False
        if is_node_certificate(_get_peer_certificate(request.transport)):
            return True
        tokens = request.headers.get(NODE_TOKEN_HEADER, "").split()[:_MAX_NODE_TOKENS]
        return any(map(self._credential_verifier.is_root_token, tokens))

    def resolve_client_address(self, request: web.BaseRequest) -> str:
        """Return the client's address. For a request forwarded by a node, this is the original client."""
        return (
            request.headers[FORWARDED_HEADER]
            if self.is_forwarded_by_node(request)
            else get_client_address(request.transport)
        )

    def needs_account_lookup(self, request: web.BaseRequest) -> bool:
        """Return whether the request's credentials must be verified against the replicated accounts.

        The root token and node certificates need no lookup.
        """
        if AUTHORIZATION_HEADER in request.headers:
            return not self._has_root_token(request)
        if CERT_NAME_HEADER in request.headers:
            return True
        encoded_cert_name = _get_encoded_certificate_name(request.transport)
        return encoded_cert_name is not None and encoded_cert_name != NODE_URI

    def etcd_call_needs_account_lookup(self, token: str, transport: Any) -> bool:
        """Return whether an etcd call's token, or else its certificate, needs an account lookup."""
        if not token:
            return bool(_get_peer_certificate(transport))
        return not self._credential_verifier.is_root_token(token.removeprefix("Bearer "))

    def _has_root_token(self, request: web.BaseRequest) -> bool:
        scheme, _, token = request.headers.get(AUTHORIZATION_HEADER, "").partition(" ")
        if scheme.lower() == "basic":
            name, password = _parse_basic_auth(token)
            return name == ROOT and self._credential_verifier.is_root_token(password)
        return scheme.lower() == "bearer" and self._credential_verifier.is_root_token(token.strip())

    async def authenticate(self, request: web.BaseRequest) -> AuthorizedDatabase:
        """Authenticate a request, and return the user's database.

        The first of these credentials that is present decides:

        1. A node certificate, in an RPC between groups.
        2. The ``Authorization`` header, with a token or a password.
        3. The certificate of a node or a user.

        Raises ``Unauthenticated`` and ``TooManyLogins``.
        """
        auth_headers = request.headers.getall(AUTHORIZATION_HEADER, ())
        if CERT_NAME_HEADER in request.headers and not self.is_forwarded_by_node(request):
            raise Unauthenticated(f"only nodes may send {CERT_NAME_HEADER}, with requests that they forward")

        # Forging ``FORWARDED_HEADER`` gains nothing: only a node can have set ``CERT_NAME_HEADER``.
        claims_forwarded = FORWARDED_HEADER in request.headers
        if claims_forwarded:
            encoded_cert_name = request.headers.get(CERT_NAME_HEADER)
        else:
            encoded_cert_name = _get_encoded_certificate_name(request.transport)

        # In an RPC between groups (``SENDER_HEADER`` names the calling group), the node certificate takes
        # precedence, because the token may be valid only in the sender's group.
        is_group_rpc = SENDER_HEADER in request.headers and not claims_forwarded
        if encoded_cert_name == NODE_URI and (is_group_rpc or not auth_headers):
            return self._authenticate_node()

        # Without a header, only a user's certificate remains.
        if not auth_headers:
            database = self._authenticate_common_name(unquote(encoded_cert_name or ""))
            if database is None:
                raise Unauthenticated(
                    "this cluster requires credentials: send a token, or a user and a password"
                )
            return database

        if len(auth_headers) > 1:
            raise Unauthenticated(
                f"the request has {len(auth_headers)} {AUTHORIZATION_HEADER} headers: send one"
            )
        if (cached := self._get_cached_user_view(request.headers)) is not None:
            # A cache hit would confirm a guessed password, so the rate limit applies here too.
            if cached.session.is_password_login:
                self._throttle_password_login(request, cached.session)
            return cached
        session = await self._verify_authorization_header(request, auth_headers[0])
        return self._create_and_cache_user_view(auth_headers[0], session)

    async def _verify_authorization_header(self, request: web.BaseRequest, header: str) -> Session:
        """Verify a Bearer token or a Basic password. A password login is remembered on the connection."""
        scheme, _, credentials = header.partition(" ")
        match scheme.lower():
            case "bearer":
                session = self._credential_verifier.authenticate_token(credentials.strip())
            case "basic":
                user, password = _parse_basic_auth(credentials)
                login_source = (self.resolve_client_address(request), user)
                session = await self._credential_verifier.authenticate_password(login_source, password)
                if (connection := _get_connection(request)) is not None:
                    connection.password_session = session
            case _:
                raise Unauthenticated(
                    f"{AUTHORIZATION_HEADER} must be: Bearer TOKEN, or Basic with a user and a password"
                )
        return session

    def _throttle_password_login(self, request: web.BaseRequest, session: Session) -> None:
        """Apply the password-guessing rate limit, unless this connection has logged in with ``session``."""
        connection = _get_connection(request)
        if connection is None or connection.password_session is not session:
            self._credential_verifier.password_verifier.check_rate_limit(
                (self.resolve_client_address(request), session.user)
            )
        if connection is not None:
            connection.password_session = session

    async def log_in_etcd_user(
        self, source: LoginSource, password: str, timeout_s: float
    ) -> tuple[str, AuthorizedDatabase]:
        """Log in to etcd's API, and return a token and the user's database.

        ``source`` is (client address, user name). If ``password`` is one of the user's access tokens, that
        token is returned. Raises the errors of ``authenticate`` and of ``etcd_tokens.issue_token``.
        """
        _, user = source
        if (session := self._credential_verifier.try_authenticate_user_token(user, password)) is not None:
            return password, AuthorizedDatabase(self.database, session)
        session = await self._credential_verifier.authenticate_password(source, password)
        token = await self.database.etcd_tokens.issue_token(
            session, asyncio.get_running_loop().time() + timeout_s
        )
        return token, AuthorizedDatabase(self.database, session)

    async def authenticate_etcd_token(self, token: str, deadline: float) -> AuthorizedDatabase:
        """Return the user's database for a token from ``log_in_etcd_user``, or for any raftkv token.

        Raises ``Unauthenticated``, and the errors of ``AccountStore.catch_up``.
        """
        login_tokens = self.database.etcd_tokens
        is_login_token = token.startswith(ETCD_LOGIN_PREFIX)
        # Touching a token resets its idle timer.
        if is_login_token and not login_tokens.validate_and_touch_token(token):
            # Another node may have just created the token.
            await self.database.accounts.catch_up(deadline)
            if not login_tokens.validate_and_touch_token(token):
                raise Unauthenticated("the token is unknown, or has expired")
        cache_key = _ETCD_CACHE_KEY_PREFIX + token
        database = self._user_view_cache.get(cache_key)
        if database is None:
            session = (
                login_tokens.create_session(token)
                if is_login_token
                else self._credential_verifier.authenticate_token(token.removeprefix("Bearer "))
            )
            database = self._create_and_cache_user_view(cache_key, session)
        # Reading the permissions raises if the session is no longer valid.
        _ = database.session.permissions
        return database

    def _create_and_cache_user_view(self, cache_key: str, session: Session) -> AuthorizedDatabase:
        if len(self._user_view_cache) >= _MAX_CACHED_CREDENTIALS:
            self._user_view_cache.clear()
        database = self._user_view_cache[cache_key] = AuthorizedDatabase(self.database, session)
        return database


class HttpCredentials:
    """Implements ``admission.RequestCredentials`` for HTTP. Stores the user in ``audit_record``."""

    __slots__ = ("_audit_record", "_authenticator", "_request")

    def __init__(
        self, authenticator: RequestAuthenticator, request: web.BaseRequest, audit_record: AuditRecord
    ) -> None:
        self._authenticator = authenticator
        self._request = request
        self._audit_record = audit_record

    def needs_account_lookup(self) -> bool:
        return self._authenticator.needs_account_lookup(self._request)

    def may_belong_to_new_account(self) -> bool:
        """Return whether the credentials could belong to an account that hasn't reached this node yet."""
        scheme, _, token = self._request.headers.get(AUTHORIZATION_HEADER, "").partition(" ")
        if scheme.lower() == "bearer":
            return looks_like_token(token.strip())
        return self.needs_account_lookup()

    async def authenticate(self, deadline: float) -> AuthorizedDatabase:
        """Authenticate the request, and return the user's database.

        Raises ``GroupNotInStore``, and the errors of ``RequestAuthenticator.authenticate``.
        """
        authenticator = self._authenticator
        request = self._request
        database = await authenticator.authenticate(request)

        # The forwarding node has already counted the request towards the user's limits.
        if FORWARDED_HEADER in request.headers and authenticator.is_forwarded_by_node(request):
            session = replace(database.session, counts_toward_limits=False)

            # The user's name is only as trustworthy as the node that forwarded it. That node's root token can
            # be revoked, so the session must keep checking it.
            if CERT_NAME_HEADER in request.headers:
                session = session.with_validity_check(lambda: authenticator.is_forwarded_by_node(request))
            database = AuthorizedDatabase(authenticator.database, session)
        self._audit_record.database = database
        if not (database.session.is_root or database.sharding.has_store_wide_accounts):
            # This group isn't a member of its store and no longer receives account changes, so the user may
            # have been deleted. This call raises ``GroupNotInStore``.
            database.sharding.require_store_membership()
        return database


def build_identity_headers(connection: HttpConnection, authorization: str | None) -> dict[str, str]:
    """Return the headers that forward a client's address and credentials to another group."""
    headers = {FORWARDED_HEADER: connection.client_address}
    if authorization:
        headers[AUTHORIZATION_HEADER] = authorization
    if (name := _get_encoded_certificate_name(connection.transport)) is not None:
        headers[CERT_NAME_HEADER] = name
    return headers


def _get_connection(request: web.BaseRequest) -> HttpConnection | None:
    """Return the request's connection, or None if the client has disconnected."""
    return None if request.transport is None else cast(HttpConnection, request.transport.get_protocol())


def _get_encoded_certificate_name(transport: Any) -> str | None:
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
    with suppress(binascii.Error, ValueError):
        name, colon, password = b64decode(credentials.strip(), validate=True).decode().partition(":")
        if colon:
            return name, password
    raise Unauthenticated(f"{AUTHORIZATION_HEADER}: Basic must be followed by USER:PASSWORD in base64")
