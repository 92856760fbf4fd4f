"""Makes a refusal name all that a recipe needs. A node only knows what one request lacks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.client.encoding import Key, encode_key
from raftkv.errors import PermissionDenied

ALL_ACTIONS = "read,write,watch"


@contextmanager
def annotate_permission_error(actions: str, prefix: Key) -> Iterator[None]:
    """Lets a ``PermissionDenied`` of the block name ``actions`` on the keys with ``prefix``."""
    try:
        yield
    except PermissionDenied as error:
        if lacking := error.extra.get("permission"):
            keys = encode_key(prefix).decode(errors="backslashreplace")
            permission = error.extra["permission"] = f"{actions}:{keys}*"
            error.detail = error.detail.replace(f"permission {lacking}", f"permission {permission}")
        raise
