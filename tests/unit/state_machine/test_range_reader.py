"""Tests for ``RangeReader`` against a sorted dict, at current and past revisions."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.store import range_reader
from raftkv.state_machine.store.history import ChangeHistory
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.store import Store, prefix_end
from tests.support.scale import examples

KEYS = st.text("ab/", min_size=1, max_size=5).map(str.encode) | st.sampled_from([b"\xff", b"\xff/\xff", b"/"])
CHANGES = st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=3)), max_size=30)


@pytest.mark.slow
@given(
    changes=CHANGES,
    back=st.integers(0, 10),
    prefix=st.sampled_from([b"", b"a", b"a/", b"/", b"\xff"]),
    delimiter=st.sampled_from([b"", b"/", b"b/", b"\xff"]),
    limit=st.integers(1, 4),
    reverse=st.booleans(),
    max_bytes=st.none() | st.integers(0, 12),
    skipped=st.integers(1, 4),
)
@examples(400)
def test_range_pages_and_count_match_sorted_dict_at_any_revision(
    *,
    changes: list[tuple[bytes, bytes | None]],
    back: int,
    prefix: bytes,
    delimiter: bytes,
    limit: int,
    reverse: bool,
    max_bytes: int | None,
    skipped: int,
) -> None:
    store = Store()
    store.history = ChangeHistory(0)
    states: list[dict[bytes, bytes]] = [{}]
    for key, value in changes:
        before = store.revision
        if value is None:
            store.delete(key)
        else:
            store.put(key, value, None)
        if store.revision > before:
            now = {**states[-1], key: value}
            states.append({each: kept for each, kept in now.items() if kept is not None})
    revision = max(0, store.revision - back)
    matching = {key: value for key, value in states[revision].items() if key.startswith(prefix)}

    start = prefix
    end = prefix_end(prefix)
    reader = RangeReader(store, revision, start, end)
    assert reader.catch_up()
    assert reader.count() == len(matching)
    seen: list[Any] = []
    while True:
        reader = RangeReader(store, revision, start, end)
        assert reader.catch_up()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(range_reader, "_MAX_SKIPPED_KEYS", skipped)
            listing = reader.read_page(
                limit, reverse=reverse, delimiter=delimiter, prefix=prefix, max_bytes=max_bytes
            )
        page = [
            *((key, item.value) for key, item in listing.items),
            *((folder, None) for folder in listing.folders),
        ]
        assert 0 < len(page) <= limit or listing.resume_key is None or listing.is_interrupted
        seen += sorted(page, key=lambda pair: pair[0], reverse=reverse)
        if listing.resume_key is None:
            break
        start, end = (start, listing.resume_key) if reverse else (listing.resume_key, end)
    assert seen == sorted(expected(matching, prefix, delimiter), key=lambda pair: pair[0], reverse=reverse)


def expected(matching: dict[bytes, bytes], prefix: bytes, delimiter: bytes) -> list[Any]:
    folded: dict[bytes, bytes | None] = {}
    for key, value in matching.items():
        parts = key[len(prefix) :].split(delimiter, 1) if delimiter else [b""]
        if len(parts) == 2:
            folded[prefix + parts[0] + delimiter] = None
        else:
            folded[key] = value
    return list(folded.items())
