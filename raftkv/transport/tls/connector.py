"""Outgoing TLS connections: to peers with aiohttp, and to other groups. They replace the event loop's own TLS
layer, too: uvloop's logs lost connections as errors.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any

import aiohttp

from raftkv.transport.tls.connection import TlsConnection


async def connect(
    protocol: asyncio.Protocol, host: str, port: int, context: ssl.SSLContext
) -> asyncio.Transport:
    """Connect ``protocol`` to a server. Raises ``OSError``, or its subclass ``ssl.SSLError``."""
    handshake = _Handshake(lambda: protocol)
    made = TlsConnection(context, handshake, host)
    try:
        await asyncio.get_running_loop().create_connection(lambda: made, host, port)
        await handshake.done
    except BaseException:
        if not handshake.done.cancel() and not handshake.done.cancelled():
            handshake.done.exception()  # else it would be logged as never retrieved
        made.abort()
        raise
    return made


class TlsConnector(aiohttp.TCPConnector):
    async def _wrap_create_connection(  # type: ignore[override]
        self,
        factory: Callable[[], Any],
        *args: Any,
        req: aiohttp.ClientRequest,
        ssl: ssl.SSLContext | None = None,
        server_hostname: str | None = None,
        **options: Any,
    ) -> tuple[asyncio.Transport, Any]:
        create = super()._wrap_create_connection
        if ssl is None:
            return await create(factory, *args, req=req, **options)
        handshake = _Handshake(factory)
        made = TlsConnection(ssl, handshake, server_hostname or req.host or "")
        try:
            await create(lambda: made, *args, req=req, **options)
        except BaseException:
            handshake.done.cancel()  # else it would get an error that is never retrieved
            raise
        try:
            return made, await handshake.done
        except _CERTIFICATE_ERRORS as error:
            raise aiohttp.ClientConnectorCertificateError(req.connection_key, error) from error
        except OSError as error:
            raise aiohttp.ClientConnectorSSLError(req.connection_key, error) from error
        except asyncio.CancelledError:
            made.abort()
            raise


_CERTIFICATE_ERRORS = ssl.SSLCertVerificationError


class _Handshake:
    """``tls.connection.HandshakeEvents``."""

    def __init__(self, protocol: Callable[[], asyncio.BaseProtocol]) -> None:
        self._protocol = protocol
        self.done: asyncio.Future[asyncio.BaseProtocol] = asyncio.get_running_loop().create_future()

    def arrived(self, connection: TlsConnection) -> None:
        connection.shake_hands()

    def established(self, connection: TlsConnection) -> asyncio.BaseProtocol:
        made = self._protocol()
        if not self.done.done():
            self.done.set_result(made)
        return made

    def failed(self, connection: TlsConnection, error: Exception) -> None:
        if not self.done.done():
            self.done.set_exception(error)
        connection.close()

    def is_plain(self, connection: TlsConnection) -> bytes:
        return b""  # OpenSSL has an error for that

    def lost(self, connection: TlsConnection, *, within: bool) -> None:
        if not self.done.done():
            self.done.set_exception(
                ConnectionResetError("the connection was closed during the TLS handshake")
            )
