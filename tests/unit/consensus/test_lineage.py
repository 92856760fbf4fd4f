"""Ancestors and replaced clusters in a membership."""

from __future__ import annotations

from dataclasses import replace

from raftkv.consensus.lineage import ancestor_cluster_ids, new_lineage, replaced_cluster_ids
from raftkv.consensus.membership import decode_membership, encode_membership
from raftkv.consensus.types import Membership


def test_replaced_cluster_does_not_become_ancestor_through_backup() -> None:
    second_restore = new_lineage("c", source=["a"], replaces=["b", "a"])
    from_its_backup = new_lineage("d", source=second_restore, replaces=[])
    assert ancestor_cluster_ids(from_its_backup) == ("c", "a")
    assert replaced_cluster_ids(from_its_backup) == ("b",)


def test_long_lineage_keeps_newest_ids_and_stays_decodable() -> None:
    lineage: tuple[str, ...] = ()
    for number in range(50):
        lineage = new_lineage(f"c{number}", lineage, [f"r{number}"])
    membership = replace(Membership.from_voters("n1"), cluster_ids=lineage)
    assert decode_membership(encode_membership(membership)) == membership
    assert ancestor_cluster_ids(lineage)[0] == "c48"
    assert replaced_cluster_ids(lineage)[0] == "r49"
