"""The ``archive`` field of a node's status."""

from typing import TypedDict

from raftkv.archive.archive import Archive
from raftkv.archive.records import HistoryLoss, LossCause
from raftkv.base.timestamps import format_rfc3339


class ArchiveStatus(TypedDict):
    """The ``archive`` field of a node's status."""

    # The file size.
    bytes: int
    # The archive serves the changes after this revision.
    after_revision: int
    # When the retained history starts, in RFC 3339 format, or None if it goes back to the very beginning.
    since: str | None
    # How far back the history reaches, as a duration.
    reach_ms: int
    # The age of the newest change that was lost for lack of space, excluding low-priority evictions. None
    # once it would have expired, or the backfill has determined what is still missing.
    cut_short_ms: int | None
    # Whether a backfill is pending or running.
    fetching: bool
    # The number of times that corruption was detected.
    failures: int
    # Why the file is currently unusable, or else a description of a recent unknown error, or None.
    blocked: str | None
    # Whether the file is blocked and may still contain purged values.
    purge_waits: bool
    # ``LossCause`` values: why changes are missing on this node, or lost on all members. None if there is
    # nothing to report.
    missing: str | None
    lost: str | None


def _history_start_ms(archive: Archive) -> int:
    """The same as ``ArchiveReader.history_start_ms``, but changes that were merely spared don't count."""
    span = archive.state.complete_span
    if span == archive.state.current_span:
        return archive.reader.history_start_ms
    return archive.timeline.to_wall_ms(span.start_history_ms)


def _retained_duration_ms(archive: Archive) -> int:
    """How far back the archive reaches, ignoring gaps, or 0 before the first change."""
    first_change_ms = archive.state.first_change_ms
    group_removed_at_ms = archive.get_group_removed_at_ms()
    start_ms = _history_start_ms(archive)
    if not start_ms and first_change_ms:
        start_ms = archive.timeline.to_wall_ms(first_change_ms)
    since_ms = max(group_removed_at_ms, start_ms)
    return max(0, archive.machine.wall_clock() - since_ms) if since_ms else 0


def _newest_evicted_change_age_ms(archive: Archive) -> int | None:
    """The age of the change at ``ArchiveFileMetadata.evicted_cluster_ms``. None if unset or expired."""
    if (changed_at_cluster_ms := archive.state.evicted_cluster_ms) is None:
        return None
    age_ms = max(0, archive.get_cluster_ms() - changed_at_cluster_ms)
    return age_ms if age_ms < archive.max_age_ms else None


def _unexpired_loss(archive: Archive) -> HistoryLoss | None:
    """The recorded loss of history, or None if there is none or its changes would have expired."""
    loss = archive.file.loss
    return loss if loss is not None and loss.until_history_ms > archive.expiry_cutoff_history_ms else None


def build_status(archive: Archive) -> ArchiveStatus:
    """Return the archive's status, using only JSON types."""
    span = archive.state.current_span
    local_loss_cause = cluster_loss_cause = None
    if (loss := _unexpired_loss(archive)) is not None and loss.is_cluster_wide:
        cluster_loss_cause = loss.cause.value
    elif loss is not None and loss.cause is not LossCause.NEVER_RECEIVED:
        # ``NEVER_RECEIVED`` isn't reported as a local loss, because it is normal for a new node, or after
        # installing a snapshot.
        local_loss_cause = loss.cause.value
    return {
        "bytes": archive.file.size_bytes,
        "after_revision": archive.state.complete_span.after_revision,
        "since": format_rfc3339(since_ms) if (since_ms := _history_start_ms(archive)) else None,
        "reach_ms": _retained_duration_ms(archive),
        "cut_short_ms": _newest_evicted_change_age_ms(archive),
        "fetching": not span.is_backfill_finished or archive.has_unflushed_skip(span),
        "failures": archive.corruption_count,
        # An unknown error that recurs must raise an alert, even if writes succeed in between.
        "blocked": archive.blocked_reason or archive.error_guard.unknown_error_reason,
        "purge_waits": archive.is_blocked
        and archive.timeline.purged_revision > archive.state.purged_revision,
        "missing": local_loss_cause,
        "lost": cluster_loss_cause,
    }
