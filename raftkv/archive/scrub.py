"""Checks the archive file for corruption. This runs in the archive thread."""

# ruff: noqa: S608 - queries are put together from constants

from raftkv.archive import steps
from raftkv.archive.file import ArchiveFile
from raftkv.archive.range_gaps import LAST_KEY
from raftkv.archive.schema import (
    ANY_KEY_SQL,
    COLUMNS,
    INFINITY,
    make_corrupt_change_error,
    verify_and_decode_record,
)
from raftkv.archive.sqlite import CorruptArchiveError

# The scrub's check of a row's column types. SQLite itself accepts any type in any column.
_IS_WELL_TYPED_SQL = " AND ".join(
    [
        *(f"typeof({name}) = 'integer'" for name in ("revision", "position", "wall_ms", "cluster_ms")),
        "typeof(user) = 'text' AND typeof(key) = 'blob' AND typeof(old) IN ('blob', 'null')",
    ]
)
# For each ordinary index, the condition with which the scrub looks up the change ``c``.
_INDEX_LOOKUP_CONDITIONS = {
    "by_revision": "revision = c.revision AND position = c.position",
    "by_time": "wall_ms = c.wall_ms AND revision = c.revision",
}


def scrub(file: ArchiveFile, before_rowid: int | None) -> int | None:
    """Do one step of checking the changes for corruption. Return ``before_rowid`` for the next call.

    Pass None to start a scrub. A result of None means that the scrub is complete.

    Each change is also looked up in every index. This reads all index pages, and detects entries that are
    missing despite valid checksums because the disk lost a write.
    """
    if before_rowid is None:
        # Drop SQLite's page cache, which would hide on-disk corruption until the next restart.
        file.db.release_memory()
        # Read the other tables, only so that any corruption in them raises an error.
        file.load_state()
        file.fetch_all("SELECT json FROM key_index_state")
        file.fetch_all(f"SELECT count(*) FROM gaps WHERE {ANY_KEY_SQL}", LAST_KEY)
    is_indexed_sql = " AND ".join(
        f"EXISTS (SELECT 1 FROM changes INDEXED BY {index} WHERE {match} AND rowid = c.rowid)"
        for index, match in _INDEX_LOOKUP_CONDITIONS.items()
    )
    entry = file.load_index().select("1", "key = c.key AND revision = c.revision AND change_id = c.rowid")
    query = (
        f"SELECT rowid, {is_indexed_sql} AND EXISTS ({entry}) AND {_IS_WELL_TYPED_SQL}, {COLUMNS} "
        "FROM changes AS c WHERE rowid < ? ORDER BY rowid DESC"
    )
    size_bytes = 0
    try:
        with file.open_cursor(query, before_rowid or INFINITY) as rows:
            for count, (rowid, is_valid, revision, *other_columns) in enumerate(rows, 1):
                if not is_valid:
                    raise make_corrupt_change_error(revision)
                record = verify_and_decode_record([revision, *other_columns])
                size_bytes += steps.total_size_bytes([record])
                if count >= steps.STEP_ROWS or size_bytes >= steps.PAGE_BYTES:
                    return int(rowid)
    except UnicodeDecodeError:
        raise CorruptArchiveError("a change has text that isn't UTF-8") from None
    return None
