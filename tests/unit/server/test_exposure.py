"""Tests for the warning about an unprotected node that other machines can reach."""

from pathlib import Path

import pytest

from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.server.monitors.exposure import warn_if_exposed
from tests.support.logs import capture_logs


def warnings(host: str, *, insecure: bool = False, requires_credentials: bool = False) -> list[str]:
    address = Address(host, 8001)
    config = Config(
        NodeId("n1"), Path("data"), address, address, {NodeId("n1"): Address("kv1", 9001)}, insecure=insecure
    )
    with capture_logs() as lines:
        warn_if_exposed(config, requires_credentials=requires_credentials)
    return [line["event"] for line in lines]


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "::"])
def test_unprotected_non_loopback_address_warns_unless_insecure_is_set(host: str) -> None:
    (both,) = warnings(host)
    assert both.startswith("NOT ENCRYPTED, AND NO CREDENTIALS REQUIRED")
    assert "Set --tls-cert, --tls-key and --tls-ca, and --root-token-file, or --insecure" in both
    (tls_only,) = warnings(host, requires_credentials=True)
    assert tls_only.startswith("NOT ENCRYPTED: ")
    assert "--root-token-file" not in tls_only
    assert warnings(host, insecure=True) == []


def test_loopback_address_logs_no_warning() -> None:
    assert warnings("127.0.0.1") == warnings("localhost") == []


def test_warning_is_logged_even_if_only_grpc_port_is_exposed() -> None:
    local = Address("127.0.0.1", 8001)
    me = NodeId("n1")
    config = Config(me, Path("data"), local, local, {me: local}, grpc_listen=Address("10.0.0.1", 2379))
    with capture_logs() as lines:
        warn_if_exposed(config, requires_credentials=False)
    assert [line["grpc_listen"] for line in lines] == ["10.0.0.1:2379"]
