"""Tells from a cluster's id whether ``raftkv serve --restore-from`` has created it, with given options."""

from __future__ import annotations

import hashlib


def compute_restore_fingerprint(
    source: str, moment: str = "", name: str = "", group: str = "", bump_revision: int | None = None
) -> str:
    """Return the 8 hexadecimal digits with which the id of that cluster begins."""
    # NB: if a release changed the result, clusters that still have the options would be restored again.
    options = (source.rstrip("/"), moment or "latest", name, group, str(bump_revision))
    return hashlib.sha256("\n".join(options).encode(errors="replace")).hexdigest()[:8]
