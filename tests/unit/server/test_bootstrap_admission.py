"""Tests for admitting a late initial member, and for the advice that a rejection gives the operator."""

import pytest

from raftkv.consensus.log import Log
from raftkv.consensus.types import Entry, EntryKind, Incarnation, Index, Membership, NodeId, Term
from raftkv.server.bootstrap.rules import (
    BootstrapRejected,
    InitialMemberMessage,
    build_initial_cluster_state,
    decide_admission,
    decode_bootstrap_message,
    encode_bootstrap_message,
    find_blocking_members,
    format_rejection_advice,
    may_accept_initial_state,
)
from raftkv.storage.bootstrap import InitialClusterState

INITIAL_MEMBER = InitialMemberMessage(NodeId("n2"), "d2", "b:2", (NodeId("n1"), NodeId("n2")), "", 2)
MEMBERS = Membership(
    (NodeId("n1"), NodeId("n2")),
    addresses=((NodeId("n1"), "a:1"), (NodeId("n2"), "b:2")),
    incarnations=((NodeId("n1"), Incarnation("d1", 4, "x")), (NodeId("n2"), Incarnation("d2", 0, ""))),
)


def request_admission(
    initial_member: InitialMemberMessage,
    members: Membership = MEMBERS,
    *,
    committed: Membership | None = None,
    has_started: bool = False,
) -> InitialClusterState | BootstrapRejected | None:
    log = Log(
        [Entry(Index(1), Term(1), EntryKind.NOOP, 0, b""), Entry(Index(2), Term(2), EntryKind.NOOP, 0, b"")]
    )
    return decide_admission(
        initial_member,
        [committed or members, members],
        "c",
        client_url="http://n1",
        has_connected_before=has_started,
        log=log,
    )


def test_initial_member_is_admitted_only_if_it_never_started_before() -> None:
    response = request_admission(INITIAL_MEMBER)
    assert response == InitialClusterState(
        "c", {NodeId("n1"): "a:1", NodeId("n2"): "b:2"}, ((EntryKind.NOOP, b""),)
    )
    started = Membership(
        MEMBERS.voters, addresses=MEMBERS.addresses, incarnations=((NodeId("n2"), Incarnation("d2", 3, "y")),)
    )
    for rejected in (
        request_admission(INITIAL_MEMBER, started),
        request_admission(INITIAL_MEMBER, has_started=True),
    ):
        assert isinstance(rejected, BootstrapRejected)
        assert "has started in it before" in rejected.reason


@pytest.mark.parametrize(
    ("initial_member", "commands"),
    [
        (
            InitialMemberMessage(NodeId("n2"), "d9zz9", "b:2", (NodeId("n2"),), "", 2),
            [
                "--id n2-d9zz and --join http://n1",
                "--advertise-peer b:2",
                "raftkv member replace n2 n2-d9zz b:2 --endpoints http://n1",
            ],
        ),
        (
            InitialMemberMessage(NodeId("n7"), "d7", "g:7", (NodeId("n7"),), "", 2),
            ["--join http://n1", "--advertise-peer g:7", "raftkv member add n7 g:7 --endpoints http://n1"],
        ),
    ],
)
def test_rejection_advice_lists_commands_to_replace_or_add_member(
    initial_member: InitialMemberMessage, commands: list[str]
) -> None:
    rejected = request_admission(initial_member)
    assert isinstance(rejected, BootstrapRejected)
    text = format_rejection_advice(rejected, initial_member)
    assert all(command in text for command in commands)


def test_rejection_advises_re_added_member_to_join() -> None:
    added = Membership(
        MEMBERS.voters, addresses=MEMBERS.addresses, incarnations=((NodeId("n1"), Incarnation("d1", 4, "x")),)
    )
    rejected = request_admission(INITIAL_MEMBER, added)
    assert isinstance(rejected, BootstrapRejected)
    text = format_rejection_advice(rejected, INITIAL_MEMBER)
    assert "n2 was added to it later. To let it join, start this node with --join http://n1" in text
    assert "member replace" not in text


def test_removed_initial_member_is_rejected_only_once_removal_commits() -> None:
    """A removal that isn't committed yet may be undone, and the initial member would have stopped."""
    removed = Membership(
        (NodeId("n1"),), addresses=MEMBERS.addresses[:1], incarnations=MEMBERS.incarnations[:1]
    )
    assert request_admission(INITIAL_MEMBER, removed, committed=MEMBERS) is None
    assert isinstance(request_admission(INITIAL_MEMBER, removed), BootstrapRejected)


def test_rejection_advises_restored_member_to_stop_old_cluster() -> None:
    restored = InitialMemberMessage(NodeId("n2"), "d9", "b:2", (NodeId("n1"), NodeId("n2")), "sha", 2)
    rejected = request_admission(restored)
    assert isinstance(rejected, BootstrapRejected)
    text = format_rejection_advice(rejected, restored, ancestor_cluster_ids=("c",))
    assert "a backup of cluster c, which is still running at http://n1" in text
    assert "Stop all nodes of that cluster" in text
    assert "member replace" not in text


def test_bootstrap_messages_round_trip_and_malformed_input_is_rejected() -> None:
    initial_state = build_initial_cluster_state([INITIAL_MEMBER], "0" * 16, ())
    rejected = request_admission(InitialMemberMessage(NodeId("n7"), "d", "g:7", (NodeId("n7"),), "", 2))
    assert rejected is not None
    for message in (INITIAL_MEMBER, initial_state, rejected):
        assert decode_bootstrap_message(encode_bootstrap_message(message)) == message
    assert may_accept_initial_state(initial_state, INITIAL_MEMBER)
    assert not may_accept_initial_state(
        initial_state, InitialMemberMessage(NodeId("n2"), "other", "b:2", (NodeId("n2"),), "", 2)
    )
    for bad in (
        b"",
        b"[]",
        b"5",
        b'{"kind": "initial_member"}',
        b'{"kind": "else"}',
        b'{"kind": "beginning", "x": 1}',
    ):
        with pytest.raises(ValueError, match=r"."):
            decode_bootstrap_message(bad)


def test_initial_member_blocks_bootstrap_until_it_responds() -> None:
    n1 = InitialMemberMessage(NodeId("n1"), "d1", "a:1", INITIAL_MEMBER.initial_members, "", 2)
    assert find_blocking_members(n1, {INITIAL_MEMBER.node: INITIAL_MEMBER}) == {}
    assert find_blocking_members(n1, {}) == {"n2": "not contacted yet"}
