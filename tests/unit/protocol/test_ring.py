"""Tests for mapping keys to shards, and balancing shards across groups."""

import json
import zlib
from base64 import b64decode
from collections import Counter
from itertools import product
from pathlib import Path

import pytest

from raftkv.playground.stories import describe_ring_vs_modulo_hashing
from raftkv.protocol.ring import SHARDS, balance_shards, extract_hash_tag, shard_of_key

VECTORS = Path(__file__).resolve().parents[3] / "docs/reference/shard-vectors.json"


def moved(before: list[str], after: list[str]) -> int:
    return sum(old != new for old, new in zip(before, after, strict=True))


def test_shard_of_key_matches_published_test_vectors() -> None:
    """Clients in other languages rely on these vectors: a key's shard never changes."""
    vectors = json.loads(VECTORS.read_text(encoding="utf-8"))["vectors"]
    for vector in vectors:
        key = b64decode(vector["key_base64"]) if "key_base64" in vector else vector["key"].encode()
        assert shard_of_key(key) == vector["shard"], vector
    assert len(vectors) >= 16


def test_shard_of_key_defaults_to_top_crc32_byte_and_supports_other_shard_counts() -> None:
    keys = [b"%d" % number for number in range(2_000)]
    assert all(shard_of_key(key) == zlib.crc32(key) >> 24 for key in keys)
    assert {shard_of_key(key, 1) for key in keys} == {0}
    counts = Counter(shard_of_key(key, 10) for key in keys)
    assert sorted(counts) == list(range(10))


def test_hash_tag_is_text_in_first_braces_or_else_whole_key() -> None:
    tags = {
        b"{user:7}/cart": b"user:7",
        b"a{b}{c}": b"b",
        b"a{{b}}": b"{b",
        b"a{}{b}": b"a{}{b}",
        b"a{b": b"a{b",
        b"a}b{c}": b"c",
        b"": b"",
    }
    assert {key: extract_hash_tag(key) for key in tags} == tags


def test_adding_fifth_group_moves_one_fifth_of_shards() -> None:
    four = balance_shards([""] * SHARDS, ["a", "b", "c", "d"])
    assert set(Counter(four).values()) == {64}
    five = balance_shards(four, ["a", "b", "c", "d", "e"])
    assert moved(four, five) == 51  # 0.20 of 256
    assert max(Counter(five).values()) / (SHARDS / 5) <= 1.03
    assert moved(five, balance_shards(five, ["a", "b", "c", "d"])) == 51  # and they return


@pytest.mark.slow
def test_balance_shards_gives_even_assignment_with_fewest_moves() -> None:
    """Check every previous assignment of four shards against all even assignments."""
    for groups in (["a"], ["b", "a"], ["c", "a", "b"], ["a", "b", "c", "d", "e"]):
        assignments = [owners for owners in product(groups, repeat=4) if is_even(owners, groups)]
        for former in product(["", "a", "b", "c", "gone"], repeat=4):
            after = balance_shards(former, groups)
            assert is_even(after, groups)
            assert moved(list(former), after) == min(
                moved(list(former), list(owners)) for owners in assignments
            )
            assert balance_shards(after, groups) == after == balance_shards(former, sorted(groups))


def is_even(owners: list[str] | tuple[str, ...], groups: list[str]) -> bool:
    sizes = [owners.count(group) for group in groups]
    return sum(sizes) == len(owners) and max(sizes) - min(sizes) <= 1


def test_balance_shards_without_groups_leaves_all_shards_unassigned() -> None:
    assert balance_shards(["a", "", "b"], []) == ["", "", ""]


def test_hashing_explanation_reports_fewer_moves_for_ring_than_modulo() -> None:
    text = describe_ring_vs_modulo_hashing()
    assert "With hash % n, 75% move" in text
    assert "With the ring, 25% move" in text
