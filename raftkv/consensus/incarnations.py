"""Checks whether a node is the member that it claims to be, by comparing runs. The functions are pure.

A data directory has a random id, and so has each run (start) from it. So a node that knows a member's last
run can detect a new disk under the old id, an older copy of the right directory, and two processes started
from copies of one directory. None of them knows what the member has promised.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from raftkv.consensus.types import Incarnation

# A data directory keeps the ids of at most this many runs.
MAX_INCARNATIONS = 256

_NO_INCARNATIONS: Mapping[int, str] = MappingProxyType({})


def find_incarnation_conflict(
    known: Incarnation, claimed: Incarnation, earlier: Mapping[int, str] = _NO_INCARNATIONS
) -> str:
    """Return why ``claimed`` can't be a run of the member whose last known run is ``known``; "" if it can.

    ``earlier`` has the ids, by number, of the runs before ``claimed`` that its directory has kept
    (``prune_incarnations``).
    """
    if claimed.directory != known.directory:
        return "another data directory is registered for it"
    if claimed.number < known.number:
        return f"older copy of its data directory: start {claimed.number}, but {known.number} is known"
    if not known.number:
        return ""
    if claimed.number == known.number:
        return "" if claimed.id == known.id else "another process was started from a copy of its directory"
    if earlier and known.number >= min(earlier) and earlier.get(known.number) != known.id:
        return f"its data directory is a copy that doesn't include start {known.number}"
    return ""


def prune_incarnations(runs: Mapping[int, str], registered: int) -> dict[int, str]:
    """Return the runs that a directory must keep. ``registered`` is the last run that its own log contains.

    Earlier runs are surely in its log. If there are too many later runs, the middle is dropped, never the
    first: however often an older copy is started, it can't hide the gap in its history.
    """
    kept = [(number, run) for number, run in sorted(runs.items()) if number >= registered]
    return dict(
        kept
        if len(kept) <= MAX_INCARNATIONS
        else kept[: MAX_INCARNATIONS // 2] + kept[-MAX_INCARNATIONS // 2 :]
    )
