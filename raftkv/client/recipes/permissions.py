"""Rewrites ``PermissionDenied`` errors to name all the permissions that a recipe, such as a barrier, needs.

A node can only report the permission that a single request lacks.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.client.encoding import Key, encode_key
from raftkv.errors import PermissionDenied

ALL_ACTIONS = "read,write,watch"


@contextmanager
def annotate_permission_error(actions: str, prefix: Key) -> Iterator[None]:
    """Rewrite a ``PermissionDenied`` from the block to name ``actions`` on all keys under ``prefix``."""
    try:
        yield
    except PermissionDenied as error:
        if missing := error.extra.get("permission"):
            prefix_text = encode_key(prefix).decode(errors="backslashreplace")
            permission = error.extra["permission"] = f"{actions}:{prefix_text}*"
            error.detail = error.detail.replace(f"permission {missing}", f"permission {permission}")
        raise
