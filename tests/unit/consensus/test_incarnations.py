"""Tests for incarnations: conflict detection, and registration in the membership."""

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
        (Incarnation("disk", 7, "g"), {}, ""),  # the same incarnation
        (Incarnation("disk", 8, "h"), {}, ""),  # no history, so no evidence of a conflict
        (Incarnation("disk", 8, "h"), {5: "e", 7: "g"}, ""),
        (Incarnation("disk", 99, "z"), {60: "y"}, ""),  # its history has only later incarnations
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
def test_incarnation_conflicts_only_for_different_or_copied_data_directory(
    claimed: Incarnation, earlier: dict[int, str], why: str
) -> None:
    conflict = find_incarnation_conflict(SEVENTH, claimed, earlier)
    assert why in conflict
    assert bool(conflict) == bool(why)


def test_unregistered_initial_member_conflicts_only_if_data_directory_differs() -> None:
    assert find_incarnation_conflict(Incarnation("disk", 0, ""), Incarnation("disk", 3, "c"), {1: "a"}) == ""
    assert find_incarnation_conflict(Incarnation("disk", 0, ""), Incarnation("other", 3, "c")) != ""


def test_older_directory_copy_still_conflicts_after_many_restarts() -> None:
    """A supervisor keeps restarting the copy. Its log ends at incarnation 5; the member's last was 7."""
    history = {5: "e"}
    for number in range(6, 3 * MAX_INCARNATIONS):
        history = prune_incarnations({**history, number: f"copy-{number}"}, 5)
        assert find_incarnation_conflict(SEVENTH, Incarnation("disk", number, history[number]), history), (
            number
        )
    assert len(history) == MAX_INCARNATIONS


def test_member_has_no_conflict_after_many_unregistered_restarts() -> None:
    history = {number: str(number) for number in range(1, 8)} | {7: "g"}
    for number in range(8, 3 * MAX_INCARNATIONS):
        history = prune_incarnations(
            {**history, number: str(number)}, 6
        )  # its log lacks the last registration
        assert find_incarnation_conflict(SEVENTH, Incarnation("disk", number, str(number)), history) == ""


MEMBERS = Membership(
    (N1, N2),
    addresses=((N1, "a:1"), (N2, "b:1")),
    incarnations=((N1, Incarnation("disk-1", 0, "")), (N2, SEVENTH)),
    cluster_ids=("new", "old"),
)


def test_membership_encoding_preserves_incarnations_and_cluster_ids() -> None:
    assert decode_membership(encode_membership(MEMBERS)) == MEMBERS


def test_registration_updates_incarnation_and_address_of_member() -> None:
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
def test_registering_conflicting_incarnation_is_rejected(run: Incarnation) -> None:
    with pytest.raises(ChangeRejectedError, match="n2 can't be registered"):
        apply_change(MEMBERS, RegisterIncarnation(N2, "b:1", run))


def test_removed_member_may_rejoin_with_another_data_directory() -> None:
    without = apply_change(MEMBERS, RemoveMember(N2))
    assert without.get_incarnation(N2) is None
    assert enter_joint(MEMBERS, without).get_incarnation(N2) == SEVENTH, (
        "it still votes: its directory still counts"
    )
    again = apply_change(leave_joint(enter_joint(MEMBERS, without)), AddLearner(N2, "b:1"))
    assert apply_change(
        again, RegisterIncarnation(N2, "b:1", Incarnation("new disk", 1, "a"))
    ).get_incarnation(N2) == Incarnation("new disk", 1, "a")


def test_adding_and_promoting_learner_preserves_incarnations_and_cluster_ids() -> None:
    added = apply_change(MEMBERS, AddLearner(N4, "d:1"))
    for after in (added, enter_joint(added, apply_change(added, PromoteLearner(N4)))):
        assert (after.incarnations, after.cluster_ids) == (MEMBERS.incarnations, MEMBERS.cluster_ids)


def test_copy_is_detected_by_oldest_incarnation_that_it_retains() -> None:
    earlier = prune_incarnations({6: "f", 7: "not g", 8: "h"}, last_registered=7)
    assert find_incarnation_conflict(SEVENTH, Incarnation("disk", 9, "i"), earlier)
