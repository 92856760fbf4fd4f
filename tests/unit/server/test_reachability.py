"""Tests for the warnings about addresses that a node can't serve."""

import pytest

from raftkv.base.addresses import Address, BadConfig
from raftkv.server.embedding import node_config
from raftkv.server.monitors.reachability import warn_if_unreachable


@pytest.mark.parametrize(
    ("listen", "member", "reason"),
    [
        ("0.0.0.0", "[fd77::1]", "doesn't accept IPv6"),
        ("0", "[fd77::1]", "doesn't accept IPv6"),
        ("127.0.0.1", "[::1]", "doesn't accept IPv6"),
        ("[fd77::1]", "192.0.2.1", "doesn't accept IPv4"),
        ("127.0.0.1", "192.0.2.1", "is a loopback address"),
        ("localhost", "[fd77::1]", "is a loopback address"),
        ("[::]", "192.0.2.1", None),
        ("[::]", "[fd77::1]", None),
        ("0.0.0.0", "192.0.2.1", None),
        ("0.0.0.0", "[::ffff:192.0.2.1]", None),
        ("172.17.0.2", "192.0.2.1", None),
        ("172.17.0.2", "127.0.0.1", None),
        ("localhost", "[::1]", None),
        ("127.0.0.1", "db1", None),
        ("db1", "[fd77::1]", None),
    ],
)
def test_peer_listen_warns_only_if_it_cannot_serve_member_address(
    listen: str, member: str, reason: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = f"n1={member}:19001"
    warn_if_unreachable(
        node_config("n1", "d", listen="[::]:1", peer_listen=f"{listen}:9001", cluster=cluster)
    )
    assert len(caplog.messages) == bool(reason)
    assert not reason or f"--peer-listen {reason}: set it to [::]:9001" in caplog.text


@pytest.mark.parametrize(
    ("listen", "advertise", "warns"),
    [("0.0.0.0:1", "", True), ("0.0.0.0:1", "http://db1:1", False), ("127.0.0.1:1", "", False)],
)
def test_listen_warns_if_it_cannot_serve_default_url(
    listen: str, advertise: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    warn_if_unreachable(
        node_config(
            "n1", "d", listen=listen, peer_listen="[::]:2", cluster="n1=[fd77::1]:2", advertise=advertise
        )
    )
    assert ("--listen doesn't accept IPv6: set it to [::]:1" in caplog.text) == warns


@pytest.mark.parametrize(
    ("text", "has_hint"),
    [("fd77::1:9001", True), (":::19001", True), ("::1", True), ("192.0.2.1", False), ("[::1]", False)],
)
def test_error_for_ipv6_address_suggests_brackets(text: str, has_hint: bool) -> None:
    with pytest.raises(BadConfig) as raised:
        Address.parse(text, "--listen")
    assert ("in brackets" in str(raised.value)) == has_hint
