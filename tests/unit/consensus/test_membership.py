"""Tests for ``Membership``: encoding, history in the log, membership changes and joint quorums."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus import ConsensusNode
from raftkv.consensus.membership import (
    MAX_MEMBERS,
    ChangeRejectedError,
    MembershipHistory,
    apply_change,
    decode_membership,
    encode_membership,
    enter_joint,
    leave_joint,
)
from raftkv.consensus.messages import RequestVoteReply
from raftkv.consensus.quorum import (
    VoteResult,
    joint_majority_value,
    joint_vote_result,
    majority_size,
    tally_votes,
)
from raftkv.consensus.types import (
    NO_MEMBERS,
    AddLearner,
    ChangeBlocker,
    Entry,
    EntryKind,
    Incarnation,
    Index,
    InvariantViolation,
    Learner,
    Membership,
    MembershipChange,
    MembershipChangeStatus,
    NodeId,
    PromoteLearner,
    RegisterIncarnation,
    RemoveMember,
    Term,
    UpdateAddress,
)
from tests.support.consensus.harness import ConsensusCluster
from tests.support.consensus.members import check_membership_transition, format_membership
from tests.support.consensus.single_node import NodeHarness, make_append_entries
from tests.support.transport.wire.strategies import memberships

N1, N2, N3, N4, N5 = (NodeId(f"n{i}") for i in range(1, 6))
THREE = Membership.from_voters("n1", "n2", "n3", addresses={"n1": "a:1", "n2": "b:1", "n3": "c:1"})


# -- bytes -------------------------------------------------------------------------------------------------


def test_membership_encodes_to_golden_bytes() -> None:
    membership = Membership(
        (N1, N4), (N1, N2), (Learner(N3, True, N2), Learner(N5)), ((N1, "h:1"), (N4, "i:2"))
    )
    data = b"""membership 1
voters n1 n4
outgoing n1 n2
learner n3 promote n2
learner n5 stay
address n1 h:1
address n4 i:2"""
    assert encode_membership(membership) == data
    assert decode_membership(data) == membership
    assert encode_membership(NO_MEMBERS) == b"membership 1\nvoters"


@pytest.mark.slow
@given(memberships())
def test_decoding_encoded_membership_returns_equal_membership(membership: Membership) -> None:
    assert decode_membership(encode_membership(membership)) == membership


@given(
    st.binary(max_size=60)
    | st.text("membership 1\nvoters n1 n2outgoing- learner promote", max_size=60).map(str.encode)
)
def test_decode_membership_round_trips_arbitrary_bytes_or_raises_value_error(data: bytes) -> None:
    try:
        membership = decode_membership(data)
    except ValueError:
        return
    assert encode_membership(membership) == data


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"membership 2\nvoters n1",
        b"membership 1",
        b"membership 1\nvoters n1\n",
        b"membership 1\nvoters n2 n1",
        b"membership 1\nvoters n1 n1",
        b"membership 1\nvoters n1  n2",
        b"membership 1\nvoters n1\nvoters n1",
        b"membership 1\noutgoing n1\nvoters n1",
        b"membership 1\nvoters\noutgoing n1",
        b"membership 1\nvoters n1\noutgoing",
        b"membership 1\nvoters n1\nlearner n1 stay",
        b"membership 1\nvoters n1\nlearner n2 stays",
        b"membership 1\nvoters n1\nlearner n2 stay n1 n1",
        b"membership 1\nvoters n1\naddress n2 h:1",
        b"membership 1\nvoters n1\naddress n1 ",
        b"membership 1\nvoters n1\naddress n1 h:1 i:1",
        b"membership 1\nvoters n1\naddress n1 " + b"h" * 263,
        b"membership 1\nvoters n1\naddress n1 h:1\naddress n1 h:1",
        b"membership 1\nvoters n/1",
        b"membership 1\nvoters " + b"n" * 65,
        b"membership 1\nvoters n1\xff",
        b"membership 1\nvoters " + b" ".join(b"n%03d" % i for i in range(MAX_MEMBERS + 1)),
    ],
)
def test_decoding_malformed_membership_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        decode_membership(data)


# -- in a log ----------------------------------------------------------------------------------------------


def config(index: int, *voters: str) -> Entry:
    return Entry(
        Index(index), Term(1), EntryKind.CONFIG, 0, encode_membership(Membership.from_voters(*voters))
    )


def test_history_returns_membership_at_index_across_truncation_and_compaction() -> None:
    batch = Entry(Index(6), Term(1), EntryKind.BATCH, 0, encode_membership(NO_MEMBERS))
    history = MembershipHistory(THREE, Index(3), [config(5, "n1", "n2"), batch, config(7, "n1")])
    assert [history.membership_at(Index(i)).voters for i in (3, 4, 5, 6, 7, 8)] == [
        THREE.voters, THREE.voters, (N1, N2), (N1, N2), (N1,), (N1,),
    ]  # fmt: skip
    assert (history.current_start_index, history.current.voters) == (7, (N1,))
    assert [each.voters for each in history.memberships_from(Index(6))] == [(N1, N2), (N1,)]
    history.truncate(Index(7))
    assert (history.current_start_index, history.current.voters) == (5, (N1, N2))
    history.add_entries([config(7, "n2")])
    history.compact(Index(4))
    assert history.membership_at(Index(4)) == THREE
    history.compact(Index(5))
    assert history.membership_at(Index(6)).voters == (N1, N2)
    with pytest.raises(InvariantViolation, match="no longer known"):
        history.membership_at(Index(4))
    history.compact(Index(9))
    history.truncate(Index(1))
    assert history.current.voters == (N2,), "the last one stays: it is below the log"


def test_invalid_config_entry_raises_invariant_violation() -> None:
    with pytest.raises(InvariantViolation, match="entry 4 has no valid membership"):
        MembershipHistory(THREE, Index(3), [Entry(Index(4), Term(1), EntryKind.CONFIG, 0, b"?")])


# -- changes -----------------------------------------------------------------------------------------------

WITH_LEARNER = Membership(THREE.voters, (), (Learner(N4, True, N3),), (*THREE.addresses, (N4, "d:1")))


@pytest.mark.parametrize(
    ("before", "change", "after"),
    [
        (THREE, AddLearner(N4, "d:1", False), "{n1 n2 n3 +n4}"),
        (THREE, AddLearner(N4, "d:1", True, N3), "{n1 n2 n3 +n4!n3}"),
        (THREE, AddLearner(N4, "c:1", True, N3), "{n1 n2 n3 +n4!n3}"),  # on its predecessor's machine
        (THREE, AddLearner(N3, "c:1"), "{n1 n2 n3}"),
        (THREE, AddLearner(N3, "c:1", True, N5), "{n1 n2 n3}"),  # it was replaced already
        (WITH_LEARNER, AddLearner(N4, "d:1", True, N3), "{n1 n2 n3 +n4!n3}"),
        (WITH_LEARNER, AddLearner(N4, "d:1", False), "{n1 n2 n3 +n4}"),
        (WITH_LEARNER, PromoteLearner(N4), "{n1 n2 n4}"),
        (THREE, PromoteLearner(N3), "{n1 n2 n3}"),
        (WITH_LEARNER, RemoveMember(N3), "{n1 n2 +n4!}"),
        (WITH_LEARNER, RemoveMember(N4), "{n1 n2 n3}"),
        (THREE, RemoveMember(N5), "{n1 n2 n3}"),
        (THREE, UpdateAddress(N2, "x:9"), "{n1 n2 n3}"),
    ],
)
def test_apply_change_yields_expected_members_each_with_address(
    before: Membership, change: MembershipChange, after: str
) -> None:
    result = apply_change(before, change)
    assert format_membership(result).partition("}")[0] + "}" == after
    assert set(dict(result.addresses)) == set(result.members), "addresses come and go with their nodes"


def test_update_address_changes_only_address_of_given_member() -> None:
    assert dict(apply_change(THREE, UpdateAddress(N2, "x:9")).addresses) == {
        "n1": "a:1",
        "n2": "x:9",
        "n3": "c:1",
    }
    assert apply_change(THREE, UpdateAddress(N2, "b:1")) == THREE


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (AddLearner(N3, "x:9"), "n3 is already a member, with the address c:1"),
        (AddLearner(N3, "c:1", True, N2), "n3 can't replace n2"),
        (AddLearner(N4, "d:1", True, N4), "n4 can't replace n4"),
        (AddLearner(N4, "d:1", True, N5), "n5 can't be replaced: it is not a voter"),
        (AddLearner(N4, "C:1"), "n4 can't be added: c:1 is the peer address of n3"),
        (AddLearner(N4, "c:1", True, N2), "n4 can't be added: c:1 is the peer address of n3"),
        (PromoteLearner(N4), "n4 is not a member; add it first"),
        (UpdateAddress(N4, "d:1"), "n4 is not a member"),
    ],
)
def test_invalid_membership_change_is_rejected_with_reason(change: MembershipChange, why: str) -> None:
    with pytest.raises(ChangeRejectedError, match=why):
        apply_change(THREE, change)


def test_removing_last_voter_is_rejected() -> None:
    with pytest.raises(ChangeRejectedError, match="the last voter"):
        apply_change(Membership.from_voters("n1"), RemoveMember(N1))


def test_adding_member_beyond_max_members_is_rejected() -> None:
    full = Membership.from_voters(*(f"m{i}" for i in range(MAX_MEMBERS)))
    with pytest.raises(ChangeRejectedError, match="at most 64"):
        apply_change(full, AddLearner(N1, "a:1"))


@given(
    memberships(st.sampled_from(["n1", "n2", "n3", "n4"])),
    st.sampled_from(["n1", "n2", "n3", "n4", "n5"]),
    st.data(),
)
def test_membership_change_takes_at_most_two_valid_steps_and_is_idempotent(
    current: Membership, name: str, data: st.DataObject
) -> None:
    node = NodeId(name)
    replaces = data.draw(st.sampled_from([None, N1, N2]))
    kinds: list[MembershipChange] = [
        AddLearner(node, "x:1", True, replaces),
        PromoteLearner(node),
        RemoveMember(node),
        UpdateAddress(node, "y:1"),
    ]
    change = data.draw(st.sampled_from(kinds))
    if current.is_joint or not current.voters:
        return
    try:
        target = apply_change(current, change)
    except ChangeRejectedError:
        return
    first = enter_joint(current, target)
    check_membership_transition(current, first)
    if first.is_joint:
        check_membership_transition(first, leave_joint(first))
        assert leave_joint(first) == target
    else:
        assert first == target
    assert apply_change(target, change) == target


# -- majorities of both halves -----------------------------------------------------------------------------

HALVES = [
    ((N1, N2, N3),),
    ((N1, N2, N4), (N1, N2, N3)),
    ((N4,), (N1, N2, N3)),
    ((N1, N2), (N1,)),
    ((N4, N5), (N1,)),
]


@pytest.mark.parametrize("halves", HALVES)
def test_joint_vote_needs_majority_of_both_voter_sets(halves: tuple[tuple[NodeId, ...], ...]) -> None:
    nodes = (N1, N2, N3, N4, N5)
    for answers in product((True, False, None), repeat=len(nodes)):
        votes = {node: answer for node, answer in zip(nodes, answers, strict=True) if answer is not None}
        result = joint_vote_result(tally_votes(half, votes) for half in halves)
        granted = [sum(votes.get(voter) is True for voter in half) for half in halves]
        possible = [sum(votes.get(voter) is not False for voter in half) for half in halves]
        needed = [majority_size(len(half)) for half in halves]
        won = all(has >= need for has, need in zip(granted, needed, strict=True))
        lost = any(has < need for has, need in zip(possible, needed, strict=True))
        assert result is (VoteResult.WON if won else VoteResult.LOST if lost else VoteResult.PENDING)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("halves", HALVES)
@given(st.lists(st.integers(0, 4), min_size=5, max_size=5))
def test_joint_majority_value_is_highest_value_reached_by_both_majorities(
    halves: tuple[tuple[NodeId, ...], ...], numbers: list[int]
) -> None:
    values = dict(zip((N1, N2, N3, N4, N5), numbers, strict=True))

    def reached(value: int) -> bool:
        return all(sum(values[each] >= value for each in half) >= majority_size(len(half)) for half in halves)

    assert joint_majority_value(halves, values) == max(value for value in range(5) if reached(value))


def test_joint_membership_keeps_address_of_outgoing_voter() -> None:
    """Its vote may still be needed."""
    assert enter_joint(THREE, apply_change(THREE, RemoveMember(N3))).get_address(N3) == "c:1"


def test_learners_may_be_added_in_any_order() -> None:
    membership = apply_change(apply_change(THREE, AddLearner(N5, "e:1")), AddLearner(N4, "d:1"))
    assert [learner.node for learner in membership.learners] == [N4, N5]


def test_join_index_is_that_of_latest_join_with_same_data_directory() -> None:
    joined = apply_change(THREE, AddLearner(N4, "d:1"))
    registered = apply_change(joined, RegisterIncarnation(N4, "d:1", Incarnation("disk", 1, "a")))
    later = [
        Entry(Index(index), Term(1), EntryKind.CONFIG, 0, encode_membership(membership))
        for index, membership in enumerate([THREE, joined, registered, THREE], 1)
    ]
    history = MembershipHistory(joined, Index(0), later)
    assert history.find_join_index(N4, "disk") == 2
    assert history.find_join_index(N4, "other disk") is None
    assert history.find_join_index(N5, "disk") is None


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("change", [RemoveMember(N3), AddLearner(N4, "d:1", replaces=N3)])
def test_blocked_member_is_removed_or_replaced_only_by_force(change: MembershipChange, force: bool) -> None:
    cluster = ConsensusCluster([N1, N2, N3])
    cluster.elect(N1)
    cluster.join(N4)
    leader = cluster.node(N1)
    blocker = ChangeBlocker("only n3 has the history")
    leader.set_member_removal_check(lambda target: None if N3 in target.voters else blocker)
    cluster.change_members(N1, change, force=force)
    cluster.run(500)
    assert (N3 in leader.membership.members) is not force


def test_ready_reports_each_new_membership() -> None:
    """The caller connects to new members only then."""
    cluster = ConsensusCluster([N1])
    cluster.elect(N1)
    leader = cluster.node(N1)
    leader.change_members(1, UpdateAddress(N1, "elsewhere:1"), force=False)
    assert leader.take_ready().membership == leader.membership
    assert leader.take_ready().membership is None


def test_new_leader_leaves_joint_membership_only_after_committing_entry_of_its_term() -> None:
    harness = NodeHarness(term=1)
    joint = enter_joint(THREE, apply_change(THREE, RemoveMember(N3)))
    entry = Entry(Index(1), Term(1), EntryKind.CONFIG, 0, encode_membership(joint))
    harness.receive(N2, make_append_entries(0, 0, [entry], commit=1))
    harness.time_out()
    harness.grant_pre_vote(N2)
    harness.receive(N2, RequestVoteReply(granted=True))
    assert (harness.node.leader, harness.node.membership) == (N1, joint)
    harness.acknowledge(N2, 2)
    assert harness.node.membership == leave_joint(joint)


def test_learner_without_registered_data_directory_is_not_promoted_on_request() -> None:
    alone = Membership((N1,), learners=(Learner(N2),), addresses=((N1, "a:1"), (N2, "b:1")))
    node = ConsensusNode(N1, alone, uniform=min, now_ms=0, directory_id="disk")
    node.tick(0)
    while (ready := node.take_ready()).write is not None:
        node.on_persisted(ready.write_id)
    node.change_members(1, PromoteLearner(N2), force=False)
    reply = node.take_ready().change_replies[0].reply
    assert reply.status is MembershipChangeStatus.BUSY
    assert "not registered" in reply.reason
