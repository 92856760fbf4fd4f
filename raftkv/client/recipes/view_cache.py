"""The on-disk cache of a view (a client's in-memory copy of the keys under a prefix).

The cache lets the view start while the cluster is unavailable.
"""

import base64
import json
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from raftkv.base.fsync import fsync_to_drive
from raftkv.base.paths import expand_path
from raftkv.client.encoding import Key, decode_key, encode_key
from raftkv.client.logs import logger
from raftkv.client.results import Item

_FORMAT_VERSION = 1
# A release can't read a file whose items have a field that it doesn't know.
_METADATA_FIELDS = ("create_revision", "mod_revision", "version", "lease", "content_type")


class ViewState(NamedTuple):
    items: dict[str, Item]
    revision: int


class ViewCacheFile:
    """Stores the state of a view in a file, which processes may share.

    Failures are only logged, because a view works without its cache.
    """

    def __init__(self, path: str | os.PathLike[str], prefix: Key) -> None:
        self._path = Path(expand_path(path)).absolute()
        # Normalize a text or bytes prefix to text, so that it can be stored as JSON.
        self._prefix = decode_key(encode_key(prefix))
        # Used to log only the first of several consecutive failures.
        self._last_write_failed = False

    def read(self) -> ViewState | None:
        """Return the stored state, or None if there is no usable file."""
        try:
            document = json.loads(self._path.read_bytes())
            if (document["format"], document["prefix"]) != (_FORMAT_VERSION, self._prefix):
                raise ValueError("it was written for a different prefix or by a different release")
            items = [Item(**item | {"value": base64.b64decode(item["value"])}) for item in document["items"]]
            return ViewState({item.key: item for item in items}, int(document["revision"]))
        except (OSError, ValueError, KeyError, TypeError) as error:
            logger.warning(
                "The cache file %s of the view %r can't be used: %s", self._path, self._prefix, error
            )
            return None

    def write(self, items: Mapping[str, Item], revision: int) -> None:
        encoded = [_encode_item(item) for item in items.values()]
        document = {"format": _FORMAT_VERSION, "prefix": self._prefix, "revision": revision, "items": encoded}
        try:
            _write_atomically(self._path, json.dumps(document).encode())
        except OSError as error:
            if not self._last_write_failed:
                logger.warning("The cache file %s can't be written: %s", self._path, error)
            self._last_write_failed = True
        else:
            self._last_write_failed = False


def _encode_item(item: Item) -> dict[str, object]:
    fields = {name: getattr(item, name) for name in _METADATA_FIELDS}
    return {"key": item.key, "value": base64.b64encode(item.value).decode(), **fields}


def _write_atomically(path: Path, content: bytes) -> None:
    """Replace a file atomically, even if the machine crashes. Only the owner can read the new file."""
    descriptor, temp_path = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        # The file is unbuffered, because a forked process would inherit the buffer and might write it again.
        with os.fdopen(descriptor, "wb", buffering=0) as file:
            remaining = memoryview(content)
            while remaining:
                remaining = remaining[file.write(remaining) :]
            fsync_to_drive(descriptor)
        Path(temp_path).replace(path)
    except BaseException:
        Path(temp_path).unlink(missing_ok=True)
        raise
