"""Information about the restore or recovery that created a cluster."""

from dataclasses import dataclass
from datetime import UTC, datetime

from raftkv.protocol.revision_time import time_from_revision

_MAX_CLOCK_SKEW_S = 60.0


@dataclass(frozen=True, slots=True)
class RestoreInfo:
    """A restore or quorum-loss recovery, which may have lost writes.

    Attributes:
        revision: The first revision of the restored cluster.
        time: When that cluster first started, in UTC. None if unknown, as after ``--bump-revision``.
    """

    revision: int
    time: datetime | None


def build_restore_info(revision: int, now_s: float) -> RestoreInfo:
    """Describe the restore whose first revision is ``revision``. ``now_s`` is the cluster's Unix time."""
    # A restored cluster's first revision normally encodes its start time. A time far in the future means that
    # the revision isn't a timestamp.
    restored_at_s = time_from_revision(revision)
    if restored_at_s is None or restored_at_s > now_s + _MAX_CLOCK_SKEW_S:
        return RestoreInfo(revision, None)
    return RestoreInfo(revision, datetime.fromtimestamp(min(restored_at_s, now_s), UTC))
