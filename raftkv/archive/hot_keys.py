"""Chooses which changes of the most frequently changed keys are evicted. It runs in the archive thread.

A hot key is *thinned*: it loses its older changes, and gets a gap of its own. That is expensive for very many
keys, and their gaps take much space. So a prefix that is *crowded* with hot keys loses its oldest changes
instead, also those of its quiet keys, under one gap. ``eviction.py`` deletes the chosen changes.
"""

# ruff: noqa: S608 - queries are put together from constants

from typing import NamedTuple

from raftkv.archive import prefixes
from raftkv.archive.file import BEFORE_ALL_CHANGES, ArchiveFile
from raftkv.archive.prefixes import PrefixSizes
from raftkv.archive.schema import ROW_OVERHEAD_BYTES, ROW_SIZE_SQL

# A key with more changes than this is "hot": its older changes are evicted ahead of ordinary ones.
MIN_RETAINED_VERSIONS = 10
# Hot keys are left alone while together they take at most this share of the file.
_HARMLESS_HOT_SHARE = 0.1
# Limits the memory for one choice of hot keys. If there are more, they are chosen next.
_MAX_HOT_KEYS = 100_000
# A crowded prefix keeps its changes while less than this share of its hot keys would be thinned.
_MIN_THINNED_SHARE = 0.1
# The number of keys that determine how much a crowded prefix loses.
_SAMPLE_KEYS = 101
# If a sample of these row ids shows that crowded prefixes take this share of the file, only they are chosen.
_SAMPLE_IDS = 4_000
_DOMINANT_SHARE = 0.8
# The sample underestimates the number of keys, so that a close case is decided by counting them.
_SAMPLE_MARGIN = 0.8
# The hot keys stay in SQLite's memory, because returning each row to Python would have to acquire the GIL.
_SCHEMA = """
ATTACH ':memory:' AS eviction;
CREATE TABLE eviction.hot_keys (
    key BLOB PRIMARY KEY, count INTEGER, until_revision INTEGER,
    -- In a sample, a key stands for this many keys, whose changes have this size.
    weight REAL DEFAULT 1, size_bytes REAL
) WITHOUT ROWID;
CREATE TABLE eviction.crowded_prefixes (prefix BLOB, until_revision INTEGER);
"""
_CLEAR_SQL = "DELETE FROM hot_keys; DELETE FROM crowded_prefixes"
_IN_PREFIX_SQL = "FROM hot_keys WHERE key >= ?1 AND key < ?2"
IS_THINNED_SQL = "revision <= (SELECT until_revision FROM hot_keys WHERE hot_keys.key = changes.key)"


class Choice(NamedTuple):
    # Maps each crowded prefix to the last revision whose changes it loses.
    crowded: dict[bytes, int]
    # No later change matches ``IS_THINNED_SQL``.
    last_thinned_revision: int


def load_choice(file: ArchiveFile, first_revision: int) -> Choice:
    """Return the result of ``choose``, without the prefixes that lose nothing from ``first_revision`` on."""
    crowded = file.fetch_all("SELECT * FROM crowded_prefixes WHERE until_revision >= ?", first_revision)
    return Choice(dict(crowded), file.fetch_value("SELECT max(until_revision) FROM hot_keys") or 0)


def choose(file: ArchiveFile, sizes: PrefixSizes) -> bool:
    """Choose the changes to evict. Return False if the hot keys take little space.

    Each key keeps half as many changes as the hottest key has, but at least ``MIN_RETAINED_VERSIONS``. Those
    of small prefixes keep all, if the others take much space by themselves.
    """
    index = file.load_index()
    if not file.fetch_value("SELECT 1 FROM pragma_database_list WHERE name = 'eviction'"):
        file.fetch_all(_SCHEMA)
    file.hot_keys_evicted_until = None
    # Counting the changes of all keys takes seconds, for which reads and flushes wait.
    if not _choose_dominant_prefixes(file, sizes):
        file.fetch_all(_CLEAR_SQL)
        index.count_by_key("hot_keys", MIN_RETAINED_VERSIONS, _MAX_HOT_KEYS)
        large = _find_large_prefixes(file, sizes)
        if not _keep_harmful_keys(file, sizes, large):
            return False
        retained_count = _choose_crowded_prefixes(file, sizes, large)
        file.fetch_all("DELETE FROM hot_keys WHERE count <= ?", retained_count)
        file.fetch_all(f"UPDATE hot_keys SET until_revision = {_make_until_sql(file, retained_count)}")
    file.hot_keys_evicted_until = BEFORE_ALL_CHANGES
    return True


def _choose_dominant_prefixes(file: ArchiveFile, sizes: PrefixSizes) -> bool:
    """Choose the crowded prefixes, and no keys, if a sample shows that they take nearly all of the file."""
    max_change_count = file.size_bytes // ROW_OVERHEAD_BYTES
    if max_change_count <= file.max_uncrowded_keys * MIN_RETAINED_VERSIONS:
        return False
    stride = max_change_count // _SAMPLE_IDS + 1
    # The offsets vary, so that a pattern in the order of the writes doesn't bias the sample.
    ids = (
        f"WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers LIMIT {_SAMPLE_IDS}) "
        f"SELECT (SELECT max(rowid) FROM changes) - n * {stride} - n * n % 1000003 % {stride} FROM numbers"
    )
    sample = (
        f"SELECT key, {stride} * count(*), {stride} * total({ROW_SIZE_SQL}) "
        f"FROM changes WHERE rowid IN ({ids}) GROUP BY key"
    )
    count = f"SELECT count(*) FROM ({file.index.select('1', 'k.key = hot_keys.key')})"
    file.fetch_all(
        f"{_CLEAR_SQL}; INSERT INTO hot_keys (key, weight, size_bytes) {sample};"
        f"UPDATE hot_keys SET count = ({count});"
        f"UPDATE hot_keys SET weight = {_SAMPLE_MARGIN} * weight / count;"
        f"DELETE FROM hot_keys WHERE count <= {MIN_RETAINED_VERSIONS}"
    )
    size_query = "SELECT total(size_bytes) FROM hot_keys"
    spare_bytes = file.fetch_value(size_query) - _DOMINANT_SHARE * file.live_bytes
    if spare_bytes <= 0:
        return False
    _choose_crowded_prefixes(file, sizes, _find_large_prefixes(file, sizes))
    uncrowded_bytes: float = file.fetch_value(size_query)
    file.fetch_all("DELETE FROM hot_keys")
    return bool(uncrowded_bytes < spare_bytes)


def _find_large_prefixes(file: ArchiveFile, sizes: PrefixSizes) -> list[bytes]:
    """Return the large top-level prefixes that have hot keys."""
    query = f"SELECT {prefixes.make_child_sql()}, sum(count) FROM hot_keys {prefixes.TOP_PREFIXES_SQL}"
    return [prefix for prefix, _ in file.fetch_all(query) if sizes.is_large(prefix)]


def _choose_crowded_prefixes(file: ArchiveFile, sizes: PrefixSizes, large: list[bytes]) -> int:
    """Choose crowded prefixes in place of their keys. Return how many changes the other hot keys keep."""
    retained_count: int = max(MIN_RETAINED_VERSIONS, file.fetch_value("SELECT max(count) FROM hot_keys") // 2)
    for part in [part for prefix in large for part in sizes.narrow(prefix)]:
        for prefix in _find_crowded(file, sizes, part):
            _choose_crowded_prefix(file, prefix, retained_count)
    return retained_count


def _make_until_sql(file: ArchiveFile, kept_count: int) -> str:
    """Return SQL for the last revision that a hot key loses, if it keeps ``kept_count`` changes."""
    revisions = file.index.select("revision", "k.key = hot_keys.key")
    return f"({revisions} ORDER BY 1 DESC LIMIT 1 OFFSET {kept_count})"


def _keep_harmful_keys(file: ArchiveFile, sizes: PrefixSizes, large: list[bytes]) -> bool:
    """Drop the hot keys that can be spared. Return False if all of them together take little space."""

    def take_much_space(condition_sql: str) -> bool:
        keys_sql = f"k.key IN (SELECT key FROM hot_keys WHERE {condition_sql})"
        return prefixes.takes_share(file, _HARMLESS_HOT_SHARE, keys_sql)

    if not take_much_space("1"):
        return False
    for chosen in ([part for prefix in large for part in sizes.narrow(prefix)], large):
        is_spared_sql = f"{prefixes.make_match_sql(chosen)} IS NULL"
        if not file.fetch_value(f"SELECT 1 FROM hot_keys WHERE {is_spared_sql} LIMIT 1"):
            break
        if take_much_space(f"NOT {is_spared_sql}"):
            file.fetch_all(f"DELETE FROM hot_keys WHERE {is_spared_sql}")
            break
    return True


def _find_crowded(file: ArchiveFile, sizes: PrefixSizes, prefix: bytes) -> list[bytes]:
    """Return the deepest crowded prefixes within a large one."""
    bounds = prefixes.to_bounds(prefix)
    key_count = file.fetch_value(f"SELECT total(weight) {_IN_PREFIX_SQL}", *bounds)
    if key_count <= file.max_uncrowded_keys:
        return []
    if not prefixes.is_directory(prefix):
        return [prefix]
    query = f"SELECT {prefixes.make_child_sql(prefix)} {_IN_PREFIX_SQL} GROUP BY 1 HAVING total(weight) > ?3"
    children = [child for (child,) in file.fetch_all(query, *bounds, file.max_uncrowded_keys)]
    if not children:
        return [prefix] if _is_rest_crowded(file, sizes, prefix, key_count) else []
    parts = [part for child in children for part in sizes.narrow(child)]
    return [each for part in parts for each in _find_crowded(file, sizes, part)]


def _is_rest_crowded(file: ArchiveFile, sizes: PrefixSizes, prefix: bytes, key_count: float) -> bool:
    """Return whether a prefix with ``key_count`` hot keys is crowded without those of its large children.

    Otherwise, a few busy directories would cost all the quiet ones beside them their history.
    """
    columns = f"{prefixes.make_child_sql(prefix)}, total(weight)"
    query = f"SELECT {columns} {_IN_PREFIX_SQL} {prefixes.TOP_PREFIXES_SQL}"
    busiest = file.fetch_all(query, *prefixes.to_bounds(prefix))
    rest_count = key_count - sum(count for _, count in busiest)
    # Measuring a child is slow, so this stops as soon as possible.
    while busiest and rest_count <= file.max_uncrowded_keys:
        child, count = busiest.pop()
        rest_count += 0 if sizes.is_large(child) else count
    return bool(rest_count > file.max_uncrowded_keys)


def _choose_crowded_prefix(file: ArchiveFile, prefix: bytes, retained_count: int) -> None:
    """Choose the prefix in place of its keys, unless few of them have over ``retained_count`` changes.

    Its typical hot key then keeps half of its changes, but at least ``MIN_RETAINED_VERSIONS``.
    """
    bounds = prefixes.to_bounds(prefix)
    means_sql = "total(weight * count) / total(weight), total(weight * (count > ?3)) / total(weight)"
    ((key_count, mean_count, thinned_share),) = file.fetch_all(
        f"SELECT count(*), {means_sql} {_IN_PREFIX_SQL}", *bounds, retained_count
    )
    if thinned_share < _MIN_THINNED_SHARE:
        return
    kept_count = max(MIN_RETAINED_VERSIONS, int(mean_count) // 2)
    numbered = f"SELECT key, row_number() OVER () AS number {_IN_PREFIX_SQL} AND count > ?3"
    sample = f"SELECT key FROM ({numbered}) WHERE (number - 1) % {key_count // _SAMPLE_KEYS + 1} = 0"
    revisions = f"SELECT {_make_until_sql(file, kept_count)} AS revision FROM ({sample}) AS hot_keys"
    file.fetch_all(
        f"INSERT INTO crowded_prefixes SELECT ?4, CAST(avg(revision) AS INTEGER) FROM ({revisions})",
        *bounds,
        kept_count,
        prefix,
    )
    file.fetch_all(f"DELETE {_IN_PREFIX_SQL}", *bounds)
