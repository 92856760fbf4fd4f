"""A founder that comes late: the answers of the members, and the message for the operator."""

from __future__ import annotations

import pytest

from raftkv.consensus.log import Log
from raftkv.consensus.types import Entry, EntryKind, Index, Membership, NodeId, Run, Term
from raftkv.server.bootstrap.rules import (
    Founder,
    FounderRejected,
    admission,
    advice,
    decode_answer,
    encode_answer,
    lists,
    make_beginning,
    missing,
)
from raftkv.storage.bootstrap import NewCluster

FOUNDER = Founder(NodeId("n2"), "d2", "b:2", (NodeId("n1"), NodeId("n2")), "", 2)
MEMBERS = Membership(
    (NodeId("n1"), NodeId("n2")),
    addresses=((NodeId("n1"), "a:1"), (NodeId("n2"), "b:2")),
    runs=((NodeId("n1"), Run("d1", 4, "x")), (NodeId("n2"), Run("d2", 0, ""))),
)


def asked(
    founder: Founder,
    members: Membership = MEMBERS,
    *,
    committed: Membership | None = None,
    has_started: bool = False,
) -> NewCluster | FounderRejected | None:
    log = Log(
        [Entry(Index(1), Term(1), EntryKind.NOOP, 0, b""), Entry(Index(2), Term(2), EntryKind.NOOP, 0, b"")]
    )
    return admission(
        founder,
        [committed or members, members],
        "c",
        client_url="http://n1",
        has_started=has_started,
        log=log,
    )


def test_a_listed_directory_is_let_in_until_it_has_started() -> None:
    answer = asked(FOUNDER)
    assert answer == NewCluster("c", {NodeId("n1"): "a:1", NodeId("n2"): "b:2"}, ((EntryKind.NOOP, b""),))
    started = Membership(
        MEMBERS.voters, addresses=MEMBERS.addresses, runs=((NodeId("n2"), Run("d2", 3, "y")),)
    )
    for rejected in (asked(FOUNDER, started), asked(FOUNDER, has_started=True)):
        assert isinstance(rejected, FounderRejected)
        assert "has started in it before" in rejected.reason


@pytest.mark.parametrize(
    ("founder", "commands"),
    [
        (
            Founder(NodeId("n2"), "d9zz9", "b:2", (NodeId("n2"),), "", 2),
            [
                "--id n2-d9zz and --join http://n1",
                "raftkv member replace n2 n2-d9zz b:2 --endpoints http://n1",
            ],
        ),
        (
            Founder(NodeId("n7"), "d7", "g:7", (NodeId("n7"),), "", 2),
            ["--join http://n1", "raftkv member add n7 g:7 --endpoints http://n1"],
        ),
    ],
)
def test_who_is_not_let_in_is_told_the_commands(founder: Founder, commands: list[str]) -> None:
    rejected = asked(founder)
    assert isinstance(rejected, FounderRejected)
    text = advice(rejected, founder)
    assert all(command in text for command in commands)


def test_a_member_that_was_added_again_is_told_to_join() -> None:
    added = Membership(MEMBERS.voters, addresses=MEMBERS.addresses, runs=((NodeId("n1"), Run("d1", 4, "x")),))
    rejected = asked(FOUNDER, added)
    assert isinstance(rejected, FounderRejected)
    text = advice(rejected, FOUNDER)
    assert "n2 was added to it later. To let it join, start this node with --join http://n1" in text
    assert "member replace" not in text


def test_only_committed_memberships_reject() -> None:
    """A removal that isn't committed yet may be undone, and the founder would have stopped."""
    removed = Membership((NodeId("n1"),), addresses=MEMBERS.addresses[:1], runs=MEMBERS.runs[:1])
    assert asked(FOUNDER, removed, committed=MEMBERS) is None
    assert isinstance(asked(FOUNDER, removed), FounderRejected)


def test_a_restored_founder_is_told_to_stop_the_old_cluster() -> None:
    restored = Founder(NodeId("n2"), "d9", "b:2", (NodeId("n1"), NodeId("n2")), "sha", 2)
    rejected = asked(restored)
    assert isinstance(rejected, FounderRejected)
    text = advice(rejected, restored, former_ids=("c",))
    assert "a backup of cluster c, which is still running at http://n1" in text
    assert "Stop all nodes of that cluster" in text
    assert "member replace" not in text


def test_answers_are_read_as_they_were_written() -> None:
    beginning = make_beginning([FOUNDER], "0" * 16, ())
    rejected = asked(Founder(NodeId("n7"), "d", "g:7", (NodeId("n7"),), "", 2))
    assert rejected is not None
    for answer in (FOUNDER, beginning, rejected):
        assert decode_answer(encode_answer(answer)) == answer
    assert lists(beginning, FOUNDER)
    assert not lists(beginning, Founder(NodeId("n2"), "other", "b:2", (NodeId("n2"),), "", 2))
    for bad in (
        b"",
        b"[]",
        b"5",
        b'{"kind": "founder"}',
        b'{"kind": "else"}',
        b'{"kind": "beginning", "x": 1}',
    ):
        with pytest.raises(ValueError, match=r"."):
            decode_answer(bad)


def test_nothing_is_missing_when_all_are_alike() -> None:
    n1 = Founder(NodeId("n1"), "d1", "a:1", FOUNDER.founders, "", 2)
    assert missing(n1, {FOUNDER.node: FOUNDER}) == {}
    assert missing(n1, {}) == {"n2": "not asked yet"}
