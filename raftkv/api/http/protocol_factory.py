"""aiohttp's HTTP/1 protocol, with raftkv's limits, and with advice for a URL that it can't parse."""

import asyncio

from aiohttp import web
from aiohttp.http_exceptions import BadHttpMethod, BadStatusLine, InvalidURLError

from raftkv.base.logs import SILENT_LOGGER

# A key of 8 KiB takes up to 24 KiB when it is percent-encoded.
_MAX_LINE_BYTES = 32 << 10
MAX_HEADER_BYTES = 16 << 10
_MAX_HEADERS = 128

# About three years, which in effect disables a timeout.
_NO_TIMEOUT_S = 1e8

_URL_ADVICE = (
    "Nothing was executed. In a URL, percent-encode spaces and all characters that aren't ASCII: write é as "
    "%C3%A9. curl does that for a parameter with --url-query NAME=VALUE."
)


class HttpProtocolFactory(web.Server):
    """Creates aiohttp's protocol for each connection."""

    def __call__(self) -> web.RequestHandler:
        return _HttpProtocol(
            self,
            loop=asyncio.get_running_loop(),
            logger=SILENT_LOGGER,
            access_log=None,  # type: ignore[arg-type] # aiohttp documents None, but its annotation lacks it
            # Values are stored as they were sent.
            auto_decompress=False,
            # ``HttpConnection`` closes idle connections, including those that aiohttp hasn't seen yet.
            keepalive_timeout=_NO_TIMEOUT_S,
            max_line_size=_MAX_LINE_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            max_headers=_MAX_HEADERS,
        )


class _HttpProtocol(web.RequestHandler):
    __slots__ = ()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        # A space ends the URL, so the parser reports what follows as an invalid HTTP version.
        if isinstance(exc, InvalidURLError | BadStatusLine) and not isinstance(exc, BadHttpMethod):
            message = f"{message}\n\n{_URL_ADVICE}\n"
        return super().handle_error(request, status, exc, message)
