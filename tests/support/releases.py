"""The files that earlier releases have written, and the keys in them.

Each directory of ``tests/releases`` has the data directory of a node, and a backup, from the release that it
is named after. Never change them. When a release changes a format, add what it writes. ``older`` is from a
build before 0.1.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.kv.store.row import Item

RELEASES = sorted((Path(__file__).parents[1] / "releases").glob("[0-9]*"))
OLDER = Path(__file__).parents[1] / "releases" / "older"
REVISION = 10
ITEMS = {
    b"a/2": Item(b"2", 9, 9, 1, None),
    b"b": Item(b"3", 9, 9, 1, None),
    b"count": Item(b"3", 6, 8, 3, None),
    b"leased": Item(b"\x00\xff", 2, 2, 1, None, 1),
    b"once": Item(b"1", 3, 3, 1, None),
    b"text": Item("grüße".encode(), 1, 1, 1, "text/plain"),
}
releases = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
