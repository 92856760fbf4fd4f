"""Tests that a creator that loses its disk during bootstrap can't create a second cluster."""

import pytest

from raftkv.server.bootstrap.rules import (
    build_initial_cluster_state,
    build_local_member_info,
    encode_bootstrap_message,
)
from tests.support.server.bootstrap import make_initial_members
from tests.support.virtual_time import advance


async def test_member_ignores_bootstrap_requests_while_storing_initial_state() -> None:
    """Otherwise a creator that loses its disk right then would create a second cluster."""
    n1, n2, n3 = make_initial_members()
    for host in (n1, n2, n3):
        host.start()
    responses: list[bytes | None] = []

    def send_request() -> None:
        assert n2.bootstrap is not None
        responses.append(
            n2.bootstrap.handle_bootstrap_request(
                encode_bootstrap_message(build_local_member_info(n1.config, n1.identity))
            )
        )

    n2.before_log_init = send_request
    await advance(100)
    assert n2.identity.cluster_id
    assert responses == [None]


async def test_initial_state_sent_before_creator_lost_its_disk_is_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    n1, n2, n3 = make_initial_members()
    n2.start()
    initial_members = [build_local_member_info(host.config, host.identity) for host in (n1, n2, n3)]
    late = encode_bootstrap_message(build_initial_cluster_state(initial_members, "1" * 16, ()))
    n1.lose_disk()
    assert n2.bootstrap is not None
    n2.bootstrap.handle_bootstrap_request(
        encode_bootstrap_message(build_local_member_info(n1.config, n1.identity))
    )
    n2.bootstrap.handle_bootstrap_request(late)
    monkeypatch.setattr(n1, "handle_request", lambda question: late)
    await advance(10_000)
    assert not n2.identity.cluster_id
    assert n2.bootstrap.waiting_for["n1"] == "it has another data directory now"
    await n2.stop()
