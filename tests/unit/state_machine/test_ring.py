"""Placement: keys in shards, and shards in groups."""

from __future__ import annotations

import json
import zlib
from base64 import b64decode
from collections import Counter
from itertools import product
from pathlib import Path

from raftkv.playground.stories import describe_ring_vs_modulo_hashing
from raftkv.state_machine.store.ring import SHARDS, balance_shards, extract_hash_tag, shard_of_key

VECTORS = Path(__file__).resolve().parents[3] / "docs/reference/shard-vectors.json"


def moved(before: list[str], after: list[str]) -> int:
    return sum(old != new for old, new in zip(before, after, strict=True))


def test_published_vectors() -> None:
    """Clients in other languages rely on them: a shard never changes."""
    vectors = json.loads(VECTORS.read_text(encoding="utf-8"))["vectors"]
    for vector in vectors:
        key = b64decode(vector["key_base64"]) if "key_base64" in vector else vector["key"].encode()
        assert shard_of_key(key) == vector["shard"], vector
    assert len(vectors) >= 16


def test_any_number_of_arcs() -> None:
    keys = [b"%d" % number for number in range(2_000)]
    assert all(shard_of_key(key) == zlib.crc32(key) >> 24 for key in keys)
    assert {shard_of_key(key, 1) for key in keys} == {0}
    counts = Counter(shard_of_key(key, 10) for key in keys)
    assert sorted(counts) == list(range(10))


def test_the_tag_is_between_the_first_braces() -> None:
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


def test_a_fifth_group_takes_a_fifth_of_the_shards() -> None:
    four = balance_shards([""] * SHARDS, ["a", "b", "c", "d"])
    assert set(Counter(four).values()) == {64}
    five = balance_shards(four, ["a", "b", "c", "d", "e"])
    assert moved(four, five) == 51  # 0.20 of 256
    assert max(Counter(five).values()) / (SHARDS / 5) <= 1.03
    assert moved(five, balance_shards(five, ["a", "b", "c", "d"])) == 51  # and they return


def test_every_division_is_even_with_the_fewest_moves() -> None:
    """All former owners of four shards, against all possible divisions."""
    for groups in (["a"], ["b", "a"], ["c", "a", "b"], ["a", "b", "c", "d", "e"]):
        divisions = [each for each in product(groups, repeat=4) if is_even(each, groups)]
        for former in product(["", "a", "b", "c", "gone"], repeat=4):
            after = balance_shards(former, groups)
            assert is_even(after, groups)
            assert moved(list(former), after) == min(moved(list(former), list(each)) for each in divisions)
            assert balance_shards(after, groups) == after == balance_shards(former, sorted(groups))


def is_even(owners: list[str] | tuple[str, ...], groups: list[str]) -> bool:
    sizes = [owners.count(group) for group in groups]
    return sum(sizes) == len(owners) and max(sizes) - min(sizes) <= 1


def test_without_groups_no_shard_has_an_owner() -> None:
    assert balance_shards(["a", "", "b"], []) == ["", "", ""]


def test_story_compares_ring_with_modulo() -> None:
    text = describe_ring_vs_modulo_hashing()
    assert "With hash % n, 75% move" in text
    assert "With the ring, 25% move" in text
