"""The fingerprint of the restore options of ``raftkv serve --restore-from``.

A restored cluster's id starts with the fingerprint, which shows that this restore has already been done.
"""

import hashlib


def compute_restore_fingerprint(
    source: str, point_in_time: str = "", name: str = "", group: str = "", bump_revision: int | None = None
) -> str:
    """Return the 8 hex digits that start the id of a cluster restored with these options.

    The arguments are the values of ``--restore-from``, ``--restore-at``, ``--restore-name``,
    ``--restore-group`` and ``--restore-bump-revision``.
    """
    # NB: the result must be stable across releases. Otherwise, clusters that still have these options set
    # would be restored again.
    options = (source.rstrip("/"), point_in_time or "latest", name, group, str(bump_revision))
    return hashlib.sha256("\n".join(options).encode(errors="replace")).hexdigest()[:8]
