"""Access to the data files written by past releases.

Each directory of ``tests/releases`` was written by ``tools/release_files.py``, with the release that it is
named after. Never change the files of a release. ``older`` is from a build before 0.1.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from scripts.release import number

_ROOT = Path(__file__).parents[1] / "releases"
OLDER = _ROOT / "older"


def stores(*names: str) -> pytest.MarkDecorator:
    """Run a test with ``store`` set to each of these directories of each release."""
    paths = [release / name for release in sorted(_ROOT.glob("[0-9]*")) for name in names]
    assert paths, "tests/releases has no release"
    return pytest.mark.parametrize("store", paths, ids=lambda path: f"{path.parent.name}-{path.name}")


def is_from(store: Path, version: str) -> bool:
    """Return whether the store was written by release ``version`` or later."""
    return number(store.parent.name) >= number(version)


def expected(store: Path) -> dict[str, Any]:
    """Return the data that the release's own client read from the store."""
    return json.loads((store / "expected.json").read_text())
