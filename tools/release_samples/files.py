"""What the writers of all samples share."""

import json
import shutil
from pathlib import Path
from typing import Any

from raftkv import __version__

SEGMENT_BYTES = 16 * 1024


def copy_data_directory(source: Path, target: Path, *ignored: str) -> None:
    """Copy a node's data, except for the files that match a pattern in ``ignored``."""
    patterns = ("LOCK", "RESERVE.*", "replaced-by-*", *ignored)
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(*patterns))


def write_expected(directory: Path, expected: dict[str, Any]) -> None:
    text = json.dumps({"version": __version__, **expected}, indent=1)
    (directory / "expected.json").write_text(f"{text}\n")
