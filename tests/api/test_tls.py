"""What clients are promised holds with TLS, too: the same tests, over encrypted connections."""

from __future__ import annotations

import pytest

from raftkv.api.http.connection import Connection as ServerConnection
from raftkv.transport.tls.connection import TlsConnection
from tests.api.client import Connection
from tests.api.node import RestNode
from tests.api.test_always_answered import *  # noqa: F403
from tests.api.test_clients import *  # noqa: F403
from tests.api.test_connections import *  # noqa: F403
from tests.api.test_drain import *  # noqa: F403
from tests.api.test_drain import _patience  # noqa: F401
from tests.certificates import certificates


@pytest.fixture(autouse=True)
def _with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestNode, "certificates", certificates())


def test_a_request_that_is_not_decrypted_yet_is_answered(
    client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its connection isn't idle, although it seems to be."""
    receive, closed = TlsConnection.data_received, []

    def receive_and_close(connection: TlsConnection, data: bytes) -> None:
        receive(connection, data)
        protocol = connection.get_protocol()
        if isinstance(protocol, ServerConnection):
            closed.append(protocol.close_idle())

    monkeypatch.setattr(TlsConnection, "data_received", receive_and_close)
    assert client.request("GET", "/livez").status == 200
    assert closed == [False]
