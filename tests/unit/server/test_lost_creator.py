"""A creator that loses its disk while it creates the cluster must not create a second one."""

from __future__ import annotations

import pytest

from raftkv.server.bootstrap.rules import (
    build_initial_cluster_state,
    build_local_member_info,
    encode_bootstrap_message,
)
from tests.support.server.bootstrap import machines
from tests.support.virtual_time import advance


async def test_who_was_told_of_the_cluster_does_not_call_itself_empty_any_more() -> None:
    """Else a creator that loses its disk right then would create a second cluster."""
    n1, n2, n3 = machines()
    for each in (n1, n2, n3):
        each.start()
    answers: list[bytes | None] = []

    def ask() -> None:
        assert n2.bootstrap is not None
        answers.append(
            n2.bootstrap.handle_bootstrap_request(
                encode_bootstrap_message(build_local_member_info(n1.config, n1.identity))
            )
        )

    n2.begins = ask
    await advance(100)
    assert n2.identity.cluster_id
    assert answers == [None]


async def test_a_beginning_from_before_the_creator_lost_its_disk_comes_too_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    n1, n2, n3 = machines()
    n2.start()
    initial_members = [build_local_member_info(each.config, each.identity) for each in (n1, n2, n3)]
    late = encode_bootstrap_message(build_initial_cluster_state(initial_members, "1" * 16, ()))
    n1.lose_disk()
    assert n2.bootstrap is not None
    n2.bootstrap.handle_bootstrap_request(
        encode_bootstrap_message(build_local_member_info(n1.config, n1.identity))
    )
    n2.bootstrap.handle_bootstrap_request(late)
    monkeypatch.setattr(n1, "answer", lambda question: late)
    await advance(10_000)
    assert not n2.identity.cluster_id
    assert n2.bootstrap.waiting_for["n1"] == "it has another data directory now"
    await n2.stop()
