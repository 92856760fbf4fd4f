"""Which starts of a node are the member's, and how a start is registered."""

from __future__ import annotations

import pytest

from raftkv.consensus.incarnations import MAX_INCARNATIONS, find_incarnation_conflict, prune_incarnations
from raftkv.consensus.membership import (
    ChangeRejectedError,
    apply_change,
    decode_membership,
    encode_membership,
    enter_joint,
    leave_joint,
)
from raftkv.consensus.types import (
    AddLearner,
    Incarnation,
    Membership,
    NodeId,
    PromoteLearner,
    RegisterIncarnation,
    RemoveMember,
)

N1 = NodeId("n1")
N2 = NodeId("n2")
N4 = NodeId("n4")
SEVENTH = Incarnation("disk", 7, "g")


@pytest.mark.parametrize(
    ("claimed", "earlier", "why"),
    [
        (Incarnation("disk", 7, "g"), {}, ""),  # the same start
        (Incarnation("disk", 8, "h"), {}, ""),  # it remembers nothing: nothing speaks against it
        (Incarnation("disk", 8, "h"), {5: "e", 7: "g"}, ""),
        (Incarnation("disk", 99, "z"), {60: "y"}, ""),  # it remembers only later starts
        (Incarnation("other", 9, "h"), {}, "another data directory"),
        (Incarnation("disk", 6, "f"), {}, "older copy"),
        (
            Incarnation("disk", 7, "x"),
            {},
            "started from a copy",
        ),  # two processes from copies of one directory
        (
            Incarnation("disk", 9, "z"),
            {5: "e", 7: "x", 8: "y"},
            "doesn't include start 7",
        ),  # a copy that lived on
        (Incarnation("disk", 9, "z"), {5: "e", 8: "y"}, "doesn't include start 7"),
    ],
)
def test_what_speaks_against_a_start(claimed: Incarnation, earlier: dict[int, str], why: str) -> None:
    found = find_incarnation_conflict(SEVENTH, claimed, earlier)
    assert why in found
    assert bool(found) == bool(why)


def test_an_initial_member_of_which_no_start_is_registered_may_come_with_any() -> None:
    assert find_incarnation_conflict(Incarnation("disk", 0, ""), Incarnation("disk", 3, "c"), {1: "a"}) == ""
    assert find_incarnation_conflict(Incarnation("disk", 0, ""), Incarnation("other", 3, "c")) != ""


def test_an_older_copy_is_rejected_however_often_it_is_started() -> None:
    """It is, by whatever restarts programs that exit. Its log ends with start 5; 7 was the member's last."""
    runs = {5: "e"}
    for number in range(6, 3 * MAX_INCARNATIONS):
        runs = prune_incarnations({**runs, number: f"copy-{number}"}, 5)
        assert find_incarnation_conflict(SEVENTH, Incarnation("disk", number, runs[number]), runs), number
    assert len(runs) == MAX_INCARNATIONS


def test_a_member_that_starts_often_without_a_leader_may_come_back() -> None:
    runs = {number: str(number) for number in range(1, 8)} | {7: "g"}
    for number in range(8, 3 * MAX_INCARNATIONS):
        runs = prune_incarnations({**runs, number: str(number)}, 6)  # its log lacks the last registration
        assert find_incarnation_conflict(SEVENTH, Incarnation("disk", number, str(number)), runs) == ""


MEMBERS = Membership(
    (N1, N2),
    addresses=((N1, "a:1"), (N2, "b:1")),
    incarnations=((N1, Incarnation("disk-1", 0, "")), (N2, SEVENTH)),
    cluster_ids=("new", "old"),
)


def test_runs_and_cluster_ids_are_written_with_the_members() -> None:
    assert decode_membership(encode_membership(MEMBERS)) == MEMBERS


def test_a_start_is_registered_with_its_address() -> None:
    after = apply_change(MEMBERS, RegisterIncarnation(N2, "b:2", Incarnation("disk", 8, "h")))
    assert (after.get_incarnation(N2), after.get_address(N2), after.get_incarnation(N1)) == (
        Incarnation("disk", 8, "h"),
        "b:2",
        MEMBERS.get_incarnation(N1),
    )
    assert after.cluster_ids == MEMBERS.cluster_ids


@pytest.mark.parametrize(
    "run", [Incarnation("other", 8, "h"), Incarnation("disk", 6, "f"), Incarnation("disk", 7, "x")]
)
def test_a_start_that_is_not_the_member_s_is_not_registered(run: Incarnation) -> None:
    with pytest.raises(ChangeRejectedError, match="n2 can't be registered"):
        apply_change(MEMBERS, RegisterIncarnation(N2, "b:1", run))


def test_who_is_removed_may_come_back_from_another_directory() -> None:
    without = apply_change(MEMBERS, RemoveMember(N2))
    assert without.get_incarnation(N2) is None
    assert enter_joint(MEMBERS, without).get_incarnation(N2) == SEVENTH, (
        "it still votes: its directory still counts"
    )
    again = apply_change(leave_joint(enter_joint(MEMBERS, without)), AddLearner(N2, "b:1"))
    assert apply_change(
        again, RegisterIncarnation(N2, "b:1", Incarnation("new disk", 1, "a"))
    ).get_incarnation(N2) == Incarnation("new disk", 1, "a")


def test_changes_keep_what_they_are_not_about() -> None:
    added = apply_change(MEMBERS, AddLearner(N4, "d:1"))
    for after in (added, enter_joint(added, apply_change(added, PromoteLearner(N4)))):
        assert (after.incarnations, after.cluster_ids) == (MEMBERS.incarnations, MEMBERS.cluster_ids)
