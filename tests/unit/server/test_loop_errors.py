"""Tests for which event loop errors a node logs. The contexts are those of uvloop 0.24.0."""

import asyncio
from types import SimpleNamespace
from typing import Any

from raftkv.server.process import handle_loop_exception


def is_logged(message: str, exception: Exception, **context: Any) -> bool:
    logged: list[object] = []
    loop: Any = SimpleNamespace(default_exception_handler=logged.append)
    handle_loop_exception(loop, {"message": message, "exception": exception, **context})
    return bool(logged)


def test_tls_protocol_error_is_suppressed_only_for_closed_transport() -> None:
    closed = RuntimeError("unable to perform operation on <TCPTransport closed=True>; the handler is closed")
    assert not is_logged("Fatal error on SSL protocol", closed)
    assert is_logged("Fatal error on SSL protocol", RuntimeError("another one"))
    assert is_logged("Task exception was never retrieved", closed)


async def test_unretrieved_connection_reset_is_suppressed_for_futures_but_not_tasks() -> None:
    message = "Future exception was never retrieved"
    assert not is_logged(message, ConnectionResetError(), future=asyncio.Future())
    assert is_logged(message, ConnectionResetError(), future=asyncio.current_task())
    assert is_logged(message, KeyError(), future=asyncio.Future())
