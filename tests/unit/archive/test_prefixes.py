"""Eviction narrows a large prefix to its large parts, and evicts a crowded one under a single gap."""

import random
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from unittest import mock

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.archive import eviction, prefixes, queries
from raftkv.archive.file import ArchiveFile
from raftkv.archive.key_index import KeyIndex
from raftkv.archive.records import ChangeEvent
from raftkv.archive.size_limit import Evictor
from tests.support.archive.archived_machine import merge_whole_index
from tests.support.scale import sample_cases

MIB = 1 << 20


class FullArchive:
    """An archive file that is kept within a limit, and a record of all the changes that it was given."""

    def __init__(self, path: Path, limit_bytes: int) -> None:
        self.file = ArchiveFile(path, "cluster", uses_fsync=False)
        # Merge the index all the time, as a large archive does from time to time.
        self.file.max_index_memory_bytes = 0
        self.evictor = Evictor(self.file, [b"shop/busy/"])
        self.limit_bytes = limit_bytes
        self.revision = 0
        self.written: dict[bytes, list[int]] = {}

    def write(self, keys: Iterable[bytes], size_bytes: int = 900, times: int = 1) -> None:
        keys, row = list(keys), bytes(max(size_bytes, 50))
        for _ in range(times):
            self.revision = revision = self.revision + 1
            for key in keys:
                self.written.setdefault(key, []).append(revision)
            event = ChangeEvent([(revision, key, row, row) for key in keys], revision, revision, "")
            self.file.write([event], revision)
            self.evictor.merge_index()
            while self.evictor.step(self.limit_bytes):
                pass
            assert self.file.size_bytes <= self.limit_bytes

    def migrate(self, *patterns: bytes, rounds: int, count: int = 100) -> None:
        """Change new keys, each once. By default, a round takes 10 % of a MiB for each pattern."""
        for _ in range(rounds):
            first = self.revision * 1000
            self.write(pattern % (first + number) for pattern in patterns for number in range(count))

    def count_readable(self, prefix: bytes) -> int:
        """Count the changes under a prefix that no gap hides, and check that the file has each of them."""
        count, span = 0, self.file.state.current_span
        for key, revisions in self.written.items():
            if key.startswith(prefix):
                gap = queries.find_key_gap(self.file, key)
                after = max(span.after_revision, gap.until_revision if gap else 0)
                found = queries.read_key_history(self.file, key, self.revision + 1, len(revisions))
                expected = [revision for revision in revisions if revision > after]
                assert [each.revision for each in reversed(found) if each.revision > after] == expected
                count += len(expected)
        return count

    def count_lost(self, prefix: bytes) -> int:
        count = sum(len(revisions) for key, revisions in self.written.items() if key.startswith(prefix))
        return count - self.count_readable(prefix)

    def list_gap_starts(self) -> list[bytes]:
        return [gap.start for gap in self.file.state.range_gaps if gap.start]

    def count_key_gaps(self) -> int:
        return self.file.fetch_value("SELECT count(*) FROM gaps")


type ArchiveFactory = Callable[..., FullArchive]


@pytest.fixture
def make_archive(tmp_path: Path) -> Iterator[ArchiveFactory]:
    archives: list[FullArchive] = []

    def make(limit_bytes: int = MIB, max_uncrowded_keys: int = 10_000) -> FullArchive:
        archives.append(FullArchive(tmp_path / str(len(archives)), limit_bytes))
        archives[-1].file.max_uncrowded_keys = max_uncrowded_keys
        return archives[-1]

    yield make
    for archive in archives:
        archive.file.close()


@given(st.lists(st.sampled_from([b"/", b":", b"a", b"\0", b"\xff", b"x" * 62]), min_size=1).map(b"".join))
def test_sql_and_python_agree_on_the_prefixes_of_a_key(key: bytes) -> None:
    connection, parent = apsw.Connection(":memory:"), b""
    while key != parent and (not parent or prefixes.is_directory(parent)):
        child = prefixes.find_child(key, parent)
        columns = f"{prefixes.make_child_sql(parent)}, {prefixes.make_match_sql([child])}"
        query = f"SELECT {columns} FROM (SELECT ? AS key)"
        assert connection.execute(query, (key,)).fetchall() == [(child, child)]
        start, end = prefixes.to_bounds(child)
        for other in (key, key + b"a", key[:-1] + b"b"):
            ((_, match),) = connection.execute(query, (other,))
            assert (match == child) == (start <= other < end)
        parent = child


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "patterns"),
    [
        (b"shop/config/db", [b"shop/orders/%d"]),
        (b"shop/db", [b"shop/orders/%d", b"shop/users/%d/name"]),
        (b"shop/", [b"shop/orders/%d"]),
        (b"shop/orders", [b"shop/orders/%d"]),
        (b"shop:config:db", [b"shop:orders:%d"]),
        (b"/t/acme/shop/config/db", [b"/t/acme/shop/orders/%d", b"/t/other/%d"]),
        (b"shop/config/db", [b"shop/" + b"x" * 150 + b"/%d"]),
    ],
)
def test_small_directory_keeps_its_history_beside_large_ones(
    make_archive: ArchiveFactory, setting: bytes, patterns: list[bytes]
) -> None:
    archive = make_archive()
    archive.write([setting], 50, times=3)
    archive.migrate(*patterns, rounds=25 // len(patterns))
    assert queries.find_key_gap(archive.file, setting) is None
    assert len(queries.read_key_history(archive.file, setting, archive.revision, 9)) == 3
    assert 1500 < archive.count_lost(b"") <= 2000
    assert len(archive.list_gap_starts()) == len(patterns)


@pytest.mark.slow
def test_hot_key_of_a_small_directory_is_spared_while_hot_keys_beside_it_fill_the_archive(
    make_archive: ArchiveFactory,
) -> None:
    archive = make_archive()
    archive.write([b"shop/config/db"], 50, times=40)
    archive.write([b"shop/stock/%d" % number for number in range(60)], times=30)
    assert archive.count_key_gaps() == 60
    assert archive.count_lost(b"shop/config/") == 0


@pytest.mark.slow
def test_prefix_whose_rest_is_too_large_to_spare_is_evicted_evenly(make_archive: ArchiveFactory) -> None:
    archive = make_archive()
    archive.write([b"config/db"], 50)
    archive.migrate(b"users/whale/%d", b"users/%d/name", rounds=12)
    assert archive.list_gap_starts() == [b"users/"]
    assert archive.count_lost(b"config/") == 0


@pytest.mark.slow
def test_largest_rests_are_given_up_first_when_the_budget_runs_out(make_archive: ArchiveFactory) -> None:
    """Each rest fits by itself, but not together with the small top-level prefixes."""
    archive = make_archive()
    archive.write(b"small%d/key" % number for number in range(50))
    archive.write([b"a/config/db", *(b"b/note%d" % number for number in range(70))])
    archive.migrate(b"a/orders/%d", b"b/orders/%d", rounds=12)
    assert [archive.count_lost(prefix) for prefix in (b"small", b"a/config/", b"b/note")] == [0, 0, 70]


@pytest.mark.slow
def test_narrowed_prefix_with_the_most_gaps_is_given_up_first_when_the_gaps_run_out(
    make_archive: ArchiveFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(eviction, "_MAX_RANGE_GAPS", 8)
    archive = make_archive()
    archive.write([b"config/db", b"app/config/db", b"shop/config/db"], 50)
    for day in range(30):
        archive.migrate(b"shop/day%d/%%d" % day, b"app/orders/%d", rounds=1)
        archive.write([b"shop/busy/1", b"shop/config/recent%d" % day], 50)
        assert len(archive.file.state.range_gaps) <= 10
        assert archive.count_lost(b"shop/config/recent%d" % max(0, day - 2)) == 0
    lost = [archive.count_lost(prefix) for prefix in (b"config/", b"app/config/", b"shop/config/db")]
    assert lost == [0, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("scale_down", sample_cases([100, 1], 2))
@pytest.mark.parametrize("parent", [b"", b"shop/"])
def test_busy_devices_lose_their_oldest_changes_under_one_gap_and_quiet_orders_nothing(
    make_archive: ArchiveFactory, scale_down: int, parent: bytes
) -> None:
    limit_bytes = 100 * MIB // scale_down
    crowding, thinning = make_archive(limit_bytes, 10_000 // scale_down), make_archive(limit_bytes, 1 << 30)
    for archive in (thinning, crowding):
        archive.write([parent + b"config/db", parent + b"devices/quiet"], 50)
        # So many keys lie directly under the parent that it can't be narrowed.
        for pattern in (b"orders/%d", b"note%d" if parent else b"notes/%d"):
            archive.write(parent + pattern % number for number in range(15_000 // scale_down))
        archive.write([parent + b"devices/%d" % number for number in range(20_000 // scale_down)], 100, 24)
    assert thinning.count_key_gaps() == 20_000 // scale_down
    assert (archive.list_gap_starts(), archive.count_key_gaps()) == ([parent + b"devices/"], 0)
    assert archive.file.loss is not None
    assert archive.count_lost(parent + b"devices/quiet") == 1
    assert archive.count_readable(parent + b"devices/77") >= 10
    for name in (b"config/", b"orders/", b"note"):
        assert archive.count_lost(parent + name) == thinning.count_lost(parent + name) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("busy_count", "is_crowded"), [(2, False), (140, True)])
def test_hot_keys_of_large_directories_do_not_crowd_the_prefix_around_them(
    make_archive: ArchiveFactory, busy_count: int, is_crowded: bool
) -> None:
    archive = make_archive(max_uncrowded_keys=100)
    # These are too many to be spared, so the prefix isn't narrowed.
    archive.write(b"shops/quiet%d/config" % number for number in range(200))
    archive.write([b"shops/busy%d/%d" % (number % busy_count, number) for number in range(140)], 100, 40)
    assert archive.list_gap_starts() == ([b"shops/"] if is_crowded else [])
    assert archive.count_lost(b"shops/quiet") == (200 if is_crowded else 0)


@pytest.mark.slow
@pytest.mark.parametrize("has_crowd", [False, True])
def test_hundred_large_busy_keys_are_thinned_and_cost_no_other_key_its_history(
    make_archive: ArchiveFactory, has_crowd: bool
) -> None:
    archive = make_archive(max_uncrowded_keys=100, limit_bytes=4 * MIB)
    archive.write([b"documents/quiet", *(b"orders/%d" % number for number in range(200))])
    if has_crowd:
        archive.write([b"devices/%d" % number for number in range(200)], 50, times=12)
    archive.write([b"documents/%d" % number for number in range(100)], times=50)
    assert (archive.list_gap_starts(), archive.count_key_gaps()) == ([], 100)
    assert archive.count_lost(b"documents/quiet") == archive.count_lost(b"orders/") == 0
    assert archive.count_lost(b"devices/") == 0


@pytest.mark.slow
@pytest.mark.parametrize("key_count", [90, 200])
def test_prefix_that_fills_the_archive_is_found_to_be_crowded_without_counting_all_keys(
    make_archive: ArchiveFactory, key_count: int
) -> None:
    archive = make_archive(max_uncrowded_keys=100, limit_bytes=2 * MIB)
    archive.write([b"shop/config/db"], 50, times=20)
    keys = [b"shop/users/%d" % number for number in range(key_count)]
    with mock.patch.object(
        KeyIndex, "count_by_key", autospec=True, side_effect=KeyIndex.count_by_key
    ) as count:
        archive.write(keys, 200, times=10_000 // key_count)
    is_crowded = key_count > 100
    assert count.called != is_crowded
    assert archive.count_key_gaps() == (0 if is_crowded else key_count)
    assert archive.count_lost(b"shop/config/") == 0
    assert 2_000 < archive.count_lost(b"shop/users/") < 5_000


@pytest.mark.slow
def test_flood_of_one_key_in_a_crowded_prefix_costs_only_that_key(make_archive: ArchiveFactory) -> None:
    archive = make_archive(
        max_uncrowded_keys=100,
    )
    archive.write([b"devices/%d" % number for number in range(200)], 50, times=12)
    archive.write([b"devices/flood"], 5000, times=200)
    assert archive.count_lost(b"devices/") == archive.count_lost(b"devices/flood") > 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample_cases(range(40), 10))
def test_file_has_exactly_the_changes_outside_its_gaps(
    make_archive: ArchiveFactory, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(eviction, "_MAX_RANGE_GAPS", rng.choice((6, 400)))
    archive = make_archive(MIB // 4, max_uncrowded_keys=10)
    while archive.file.loss is None or rng.random() < 0.9:
        directory = b"".join(rng.choices((b"shop/", b"busy/", b"a:", b"/"), k=rng.randint(0, 3)))
        keys = [directory + b"%d" % number for number in range(rng.choice((1, 3, 30)))]
        archive.write(keys, rng.choice((50, 900)), times=rng.choice((1, 1, 14)))
        if rng.random() < 0.2:
            archive.file.close()
    assert archive.count_lost(b"") > 0
    merge_whole_index(archive.file)
    assert not archive.file.index.has_mixed_range
    entries = archive.file.fetch_all("SELECT key, revision, change_id FROM keys")
    assert sorted(entries) == sorted(archive.file.fetch_all("SELECT key, revision, rowid FROM changes"))
