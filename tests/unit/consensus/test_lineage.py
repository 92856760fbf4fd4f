"""Tests for a membership's lineage: the ids of ancestor clusters and replaced clusters."""

from dataclasses import replace

from raftkv.consensus.lineage import ancestor_cluster_ids, build_lineage, replaced_cluster_ids
from raftkv.consensus.membership import decode_membership, encode_membership
from raftkv.consensus.types import Membership


def test_replaced_cluster_does_not_become_ancestor_through_backup() -> None:
    second_restore = build_lineage("c", source_lineage=["a"], replaced_ids=["b", "a"])
    from_its_backup = build_lineage("d", source_lineage=second_restore, replaced_ids=[])
    assert ancestor_cluster_ids(from_its_backup) == ("c", "a")
    assert replaced_cluster_ids(from_its_backup) == ("b",)


def test_long_lineage_keeps_newest_ids_and_stays_decodable() -> None:
    lineage: tuple[str, ...] = ()
    for number in range(50):
        lineage = build_lineage(f"c{number}", lineage, [f"r{number}"])
    membership = replace(Membership.from_voters("n1"), cluster_ids=lineage)
    assert decode_membership(encode_membership(membership)) == membership
    assert ancestor_cluster_ids(lineage)[0] == "c48"
    assert replaced_cluster_ids(lineage)[0] == "r49"
