"""Access to the data files and API samples written by past releases.

Each directory of ``tests/releases`` was written by ``tools/release_files.py``, with the release that it is
named after. Never change the files of a release. Only the last one keeps its ``api/openapi.json``. ``older``
is from a build before 0.1.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from raftkv import __version__
from scripts.release import parse_version
from tests.support.skips import NOT_APPLICABLE

_ROOT = Path(__file__).parents[1] / "releases"
PRE_RELEASE_DIR = _ROOT / "older"
LAST_RELEASE_DIR = max(_ROOT.glob("[0-9]*"), key=lambda path: parse_version(path.name))


def parametrize_stores(*names: str, since: str = "0.1.0") -> pytest.MarkDecorator:
    """Run a test with ``store`` set to each of these directories of release ``since`` and later ones."""
    if parse_version(since) > parse_version(__version__):
        return pytest.mark.skip(f"{NOT_APPLICABLE}: release {since} will write these files")
    paths = [release / name for release in sorted(_ROOT.glob("[0-9]*")) for name in names]
    paths = [path for path in paths if is_release_at_least(path, since)]
    assert paths, f"tests/releases has no release since {since}"
    return pytest.mark.parametrize("store", paths, ids=lambda path: f"{path.parent.name}-{path.name}")


def is_release_at_least(store: Path, version: str) -> bool:
    """Return whether the store was written by release ``version`` or later."""
    return parse_version(store.parent.name) >= parse_version(version)


def load_expected(store: Path) -> dict[str, Any]:
    """Return the data that the release's own client read from the store."""
    return json.loads((store / "expected.json").read_text())
