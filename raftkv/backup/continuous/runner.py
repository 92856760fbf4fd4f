"""Runs a continuous backup (``raftkv backup --follow``) of all Raft groups of a store.

- The discovery thread polls the home cluster's shard table, and starts a copy thread for each listed group.
- Each copy thread runs a ``ClusterCopier``, which stores the group's log and snapshots in the bucket.
- The maintenance thread checks, merges and deletes stored objects.
- The caller of ``ContinuousBackup.run`` waits for a stop signal, and re-raises the other threads' errors.

The *final writes* are those acknowledged before the stop signal. Copying continues until they can be
restored. All timestamps in this module are values of ``time.monotonic()``.
"""

import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from math import inf
from pathlib import Path

from raftkv import Client, ShardTable
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.catalog import BackupChain, group_into_chains
from raftkv.backup.continuous.copier import BackupDivergedError, ClusterCopier
from raftkv.backup.continuous.maintenance import MAINTENANCE_INTERVAL_S, BackupMaintenance
from raftkv.backup.continuous.metrics import BackupMetrics
from raftkv.backup.continuous.retention import RetentionPeriodTracker
from raftkv.backup.continuous.warning_throttle import WarningThrottle
from raftkv.backup.errors import (
    BackupError,
    DestinationFull,
    DestinationUnavailable,
    format_later_release_warning,
    translate_node_errors,
)
from raftkv.backup.group_reader import GroupReader
from raftkv.backup.locations import parse_location
from raftkv.base.text import format_duration
from raftkv.base.threads import run_in_daemon_thread
from raftkv.client.retry_state import is_transient
from raftkv.errors import BadRequest, RaftkvError
from raftkv.replica.excerpt import CUSTOM_STATE_UNSUPPORTED
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.engine.custom_chunks import is_custom_state_chunk
from raftkv.storage.files import ReadableFile
from raftkv.storage.snapshot import SnapshotReader

# The interval between polls of the shard table and of each group's log.
POLL_INTERVAL_S = 1.0
# The interval between checks for a stop signal. It also replaces ``POLL_INTERVAL_S`` during shutdown.
_STOP_POLL_INTERVAL_S = 0.1
# The timeout of the request that checks whether the cluster was replaced.
_REPLACEMENT_CHECK_TIMEOUT_S = 2.0
# Warn if the shard table has been unreadable for this long.
_STALE_TABLE_WARNING_S = 10.0
# The readiness probe fails if a group's backup is further behind than this.
_MAX_READY_LAG_S = 60.0

# The ``WarningThrottle`` topic of warnings that aren't about a single group.
_GENERAL_TOPIC = ""
_RETRY_SUFFIX = ". Trying again"


class _RemoteClusterSource:
    """A ``copier.ClusterSource`` that reads from a cluster's nodes. The caller keeps ``urls`` up to date."""

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        self.urls = urls
        self._client = client
        self._cluster_id = cluster_id
        self._reader: GroupReader | None = None
        self._backup_id = secrets.token_hex(8)

    def fetch_shard_table(self) -> ShardTable:
        return self._call_with_cached_reader(GroupReader.fetch_shard_table)

    def read_log(self, after: int) -> bytes:
        return self._call_with_cached_reader(lambda reader: reader.read_log(after, self._backup_id))

    @contextmanager
    def open_snapshot(self) -> Iterator[ReadableFile]:
        with (
            closing(self._create_reader()) as reader,
            closing(reader.download_snapshot("linearizable")) as download,
        ):
            yield download

    def check_backup_possible(self) -> None:
        """Fail early if the user lacks permission for backups, or the cluster has a custom state machine."""
        # A snapshot request tests the permission even if the cluster has no keys.
        with translate_node_errors(), self.open_snapshot() as download:
            reader = SnapshotReader(download, Path("the node's snapshot"))
            if is_custom_state_chunk(next(iter(reader), b"")):
                raise BadRequest(CUSTOM_STATE_UNSUPPORTED)

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _create_reader(self) -> GroupReader:
        return GroupReader(self._client, self._cluster_id, self.urls)

    def _call_with_cached_reader[T](self, call: Callable[[GroupReader], T]) -> T:
        self._reader = self._reader or self._create_reader()
        try:
            return call(self._reader)
        except RaftkvError:
            # Discard the reader, so that the next call tries all URLs again.
            self.close()
            raise


class _GroupBackupState:
    """One group's connection, copier and progress, shared by its copy thread and the other threads."""

    def __init__(self, name: str, remote: _RemoteClusterSource, started_at_s: float) -> None:
        self.name = name
        self.remote = remote

        # None until the end of the existing backup has been read.
        self.copier: ClusterCopier | None = None

        # Set when the group has left the shard table, so that its copy thread exits.
        self.is_removed = False

        # Cleared when the backup is up to date again.
        self.last_warning: str | None = None

        # The lag is measured from this time while the group has no restore point.
        self._started_at_s = started_at_s

    @property
    def restorable_until_s(self) -> float | None:
        """The latest time to which the group can be restored (its latest restore point), or None."""
        return None if self.copier is None else self.copier.restorable_until_s

    def is_restorable_to(self, time_s: float) -> bool:
        """Return whether all writes that were acknowledged before ``time_s`` can be restored."""
        return (self.restorable_until_s or -inf) >= time_s

    def get_lag_s(self) -> float:
        return time.monotonic() - (self.restorable_until_s or self._started_at_s)


class ContinuousBackup:
    """A continuous backup of all groups of a store to a bucket. It runs in daemon threads."""

    def __init__(
        self,
        client: Client,
        bucket: BackupBucket,
        *,
        snapshot_interval_s: float,
        retain_s: float | None,
        inform: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        """Prepare the backup without starting it.

        Args:
            client: A client of the store to back up.
            bucket: The destination.
            snapshot_interval_s: The interval between snapshots.
            retain_s: How long restore points are retained. If None, ``RetentionPeriodTracker`` chooses.
            inform: Called from several threads with status messages, such as when a group has caught up.
            warn: Called from several threads with a message after a failure.
        """
        self._started_at_s = time.monotonic()
        self.metrics = BackupMetrics(self._get_group_lags_s, self._has_recent_restore_points)
        self._inform = inform
        self._warning_throttle = WarningThrottle(warn)
        self._client = client
        self._bucket = bucket
        self._snapshot_interval_s = snapshot_interval_s
        self._retain_s = retain_s
        self._retention = RetentionPeriodTracker(
            bucket, inform, lambda text: self._warning_throttle.warn(_GENERAL_TOPIC, text)
        )
        self._maintenance = BackupMaintenance(
            bucket, self._get_copiers, self.metrics, retention=self._retention, warn=self._report_failure
        )
        # Empty until the discovery thread has read the shard table.
        self._home_cluster_id = ""

        # The groups by cluster id. Several threads read this dict, so it is replaced instead of mutated.
        self._groups: dict[str, _GroupBackupState] = {}

        self._thread_futures: list[Future[None]] = []

        # The last warning that isn't about a single group.
        self._last_general_warning: str | None = None

        # When the first stop signal was noticed. Infinite until then, so that no group counts as finished.
        self._stop_requested_at_s = inf
        self._stop_requested = threading.Event()
        # Set once the final writes have been copied and checked.
        self._final_writes_verified = threading.Event()

    def run(self, get_signal_count: Callable[[], int], stop_timeout_s: float) -> None:
        """Run the backup until the first stop signal, and return once all earlier writes can be restored.

        ``get_signal_count`` returns the number of stop signals received so far.

        Raises:
            BackupError: The final writes weren't copied within ``stop_timeout_s`` or before a second signal,
                or an error occurred that a retry can't fix.
            RaftkvError: The cluster rejected the backup. Raised only at startup.
        """
        self._thread_futures.append(run_in_daemon_thread(self._run_discovery_thread))
        while not get_signal_count():
            self._poll_threads_for_errors()
        self._stop_requested_at_s = time.monotonic()
        self._stop_requested.set()
        while not self._final_writes_verified.is_set():
            if get_signal_count() > 1:
                raise self._make_incomplete_backup_error("before the second signal")
            if time.monotonic() > self._stop_requested_at_s + stop_timeout_s:
                raise self._make_incomplete_backup_error(f"within {stop_timeout_s:g} s (--stop-timeout)")
            self._poll_threads_for_errors()
        self._inform(f"Stopped. {self._bucket.url} has all writes that were acknowledged before the signal")

    def _get_group_lags_s(self) -> dict[str, float]:
        """Return the lag by group name. Until the groups are known, return the uptime under the name ""."""
        lags_s = {group.name: group.get_lag_s() for group in self._groups.values()}
        return lags_s or {"": time.monotonic() - self._started_at_s}

    def _has_recent_restore_points(self) -> bool:
        """Return whether this process has stored a recent restore point for every group."""
        groups = self._groups.values()
        return bool(groups) and all(
            group.is_restorable_to(time.monotonic() - _MAX_READY_LAG_S) for group in groups
        )

    def _poll_threads_for_errors(self) -> None:
        """Wait briefly, then re-raise the error of any thread that has failed."""
        self._final_writes_verified.wait(_STOP_POLL_INTERVAL_S)
        for finished in [future for future in self._thread_futures if future.done()]:
            self._thread_futures.remove(finished)
            finished.result()

    def _make_incomplete_backup_error(self, deadline_text: str) -> BackupError:
        """Build the error for a shutdown that couldn't copy the final writes."""
        lagging_groups = [
            group for group in self._groups.values() if not group.is_restorable_to(self._stop_requested_at_s)
        ]
        if lagging_groups and all(group.restorable_until_s for group in lagging_groups):
            lag = format_duration(1000 * max(group.get_lag_s() for group in lagging_groups))
            consequence = f"may lack the writes of the last {lag}"
        else:
            consequence = "may be out of date, or impossible to restore"
        last_warning = next(
            (group.last_warning for group in lagging_groups if group.last_warning), self._last_general_warning
        )
        warning_note = (
            f". The last warning was: {last_warning.removesuffix(_RETRY_SUFFIX)}" if last_warning else ""
        )
        return BackupError(
            f"The last writes weren't copied {deadline_text}, so {self._bucket.url} {consequence}. Run this "
            f"command again to copy them{warning_note}"
        )

    def _run_discovery_thread(self) -> None:
        """Start the backup, then poll the shard table until shutdown has copied the final writes."""
        initial_table = self._run_startup_step_with_retries(self._client.shards.table)
        home = initial_table.group(initial_table.home)
        self._home_cluster_id = home.cluster_id
        with closing(_RemoteClusterSource(self._client, home.cluster_id, home.urls)) as home_source:
            self._run_startup_step_with_retries(home_source.check_backup_possible)
            chains = self._run_startup_step_with_retries(self._claim_bucket)
            self._run_startup_step_with_retries(self._check_restore_finds_bucket)
            self._run_startup_step_with_retries(lambda: self._retention.initialize(self._retain_s))
            table = self._run_startup_step_with_retries(home_source.fetch_shard_table)
            self._reconcile_groups(table, chains)
            self._thread_futures.append(run_in_daemon_thread(self._run_maintenance_loop))
            self._poll_shard_table_until_shutdown(home_source, table, chains)
        self._final_writes_verified.set()

    def _poll_shard_table_until_shutdown(
        self, home_source: _RemoteClusterSource, table: ShardTable, chains: dict[str, BackupChain]
    ) -> None:
        """Keep the copy threads in line with the shard table, until the final writes are in the bucket."""
        table_fetched_at_s = time.monotonic()
        while True:
            self._sleep_between_polls(POLL_INTERVAL_S)
            # Check this before fetching the table, because the final writes may add a group, which must then
            # be copied too.
            were_final_writes_copied = self._are_final_writes_copied()
            try:
                fetched_table = home_source.fetch_shard_table()
            except RaftkvError as error:
                self._warn_if_shard_table_is_stale(table_fetched_at_s, error)
                continue
            table_fetched_at_s = time.monotonic()
            # A lagging node may return an older table.
            if fetched_table.version >= table.version:
                table = fetched_table
                home_source.urls = table.group(table.home).urls
                self._reconcile_groups(table, chains)
            if were_final_writes_copied and self._recheck_final_writes_in_bucket():
                return

    def _warn_if_shard_table_is_stale(self, fetched_at_s: float, error: RaftkvError) -> None:
        is_stale = time.monotonic() - fetched_at_s > _STALE_TABLE_WARNING_S
        # Avoid a duplicate warning: the home cluster's copier usually fails too, and reports the cause.
        if is_stale and not self._groups[self._home_cluster_id].last_warning:
            self._report_failure(
                self._detect_cluster_replacement() or f"the cluster can't be read: {error}{_RETRY_SUFFIX}"
            )

    def _recheck_final_writes_in_bucket(self) -> bool:
        """Check the bucket for missing objects, and return whether the final writes can still be restored."""
        with self._convert_errors_to_warnings("the backup can't be checked"):
            self._maintenance.list_objects_and_report_losses()
            if self._are_final_writes_copied():
                return True
        return False

    def _run_startup_step_with_retries[T](self, step: Callable[[], T]) -> T:
        """Retry ``step`` after transient errors. Other errors suggest a misconfiguration, and propagate."""
        while True:
            try:
                result = step()
            except (DestinationUnavailable, DestinationFull, RaftkvError) as error:
                if isinstance(error, RaftkvError) and not is_transient(error):
                    raise
                self._report_failure(f"the backup can't start: {str(error).rstrip('.')}{_RETRY_SUFFIX}")
                self._sleep_between_polls(POLL_INTERVAL_S)
            else:
                self._last_general_warning = None
                return result

    def _are_final_writes_copied(self) -> bool:
        return all(group.is_restorable_to(self._stop_requested_at_s) for group in self._groups.values())

    def _sleep_between_polls(self, duration_s: float) -> None:
        """Sleep for ``duration_s``, or only for ``_STOP_POLL_INTERVAL_S`` once a stop signal arrives."""
        if self._stop_requested.wait(duration_s):
            time.sleep(_STOP_POLL_INTERVAL_S)

    def _claim_bucket(self) -> dict[str, BackupChain]:
        """Mark the bucket as owned by this store, and return the backups that it already has, by cluster id.

        Raises ``BackupDivergedError`` if the bucket belongs to another store.
        """
        chains = group_into_chains(self._bucket.list_object_sizes())
        belongs_to_another_store = any(
            chain.home_cluster_id != self._home_cluster_id for chain in chains.values()
        )
        if belongs_to_another_store or not self._bucket.try_claim_ownership(self._home_cluster_id):
            raise BackupDivergedError(
                f"{self._bucket.url} has the backup of another cluster, and wasn't changed. "
                "A cluster that was restored or recreated needs a new path"
            )
        return chains

    def _check_restore_finds_bucket(self) -> None:
        """Raise ``BackupError`` if a restore would take the bucket's URL for a single backup."""
        if parse_location(self._bucket.url).is_file():
            raise BackupError(
                f"{self._bucket.url} can't be used, because the server returns a file for that name, which a "
                "restore would read instead. Nothing was copied. Move that file, or choose another path"
            )

    def _reconcile_groups(self, table: ShardTable, chains: dict[str, BackupChain]) -> None:
        """Start and stop copy threads to match ``table``. A new group's chain is popped from ``chains``."""
        old_groups = self._groups
        groups = {}
        # The lag of the initial groups counts from startup, and that of a later group from now.
        started_at_s = time.monotonic() if old_groups else self._started_at_s
        for listed_group in table.groups:
            group = old_groups.get(listed_group.cluster_id)
            if not group:
                remote = _RemoteClusterSource(self._client, listed_group.cluster_id, listed_group.urls)
                group = _GroupBackupState(listed_group.name, remote, started_at_s)
            groups[listed_group.cluster_id] = group
            group.remote.urls = listed_group.urls
        self._groups = groups
        for cluster_id in old_groups.keys() - groups.keys():
            old_groups[cluster_id].is_removed = True
        for cluster_id in groups.keys() - old_groups.keys():
            group = groups[cluster_id]
            chain = chains.pop(cluster_id, BackupChain(self._home_cluster_id, cluster_id))
            self._thread_futures.append(run_in_daemon_thread(self._run_copy_loop, group, chain))

    def _get_copiers(self) -> dict[str, ClusterCopier | None]:
        return {cluster_id: group.copier for cluster_id, group in self._groups.items()}

    def _run_copy_loop(self, group: _GroupBackupState, chain: BackupChain) -> None:
        """Copy a group until the backup is complete. A removed group gets one last attempt."""
        has_reported_up_to_date = False
        warned_level = FEATURE_LEVEL
        is_last_pass = False
        with closing(group.remote):
            while not is_last_pass and not self._final_writes_verified.is_set():
                is_last_pass = group.is_removed
                pass_started_at_s = time.monotonic()
                has_more_work = False
                subject = f"the backup of group {group.name}" if len(self._groups) > 1 else "the backup"
                with self._convert_errors_to_warnings(f"{subject} failed", group):
                    if not group.copier:
                        group.copier = self._create_copier(group, chain)
                    copier = group.copier
                    if not group.is_restorable_to(self._stop_requested_at_s):
                        # During shutdown, store a log segment even if it is empty, so that an idle group's
                        # restore point advances past the stop signal.
                        has_more_work = copier.copy_new_entries(force_segment=self._stop_requested.is_set())
                    if copier.feature_level > warned_level:
                        warned_level = copier.feature_level
                        level_text = f"feature level {warned_level} (this release supports {FEATURE_LEVEL})"
                        # Copying needs no command of that level, so this doesn't count as a failure.
                        self._warning_throttle.warn(_GENERAL_TOPIC, format_later_release_warning(level_text))

                    is_up_to_date = (
                        group.is_restorable_to(pass_started_at_s) and not copier.is_snapshot_failing
                    )
                    # Report the first success, and each recovery from a failure.
                    if is_up_to_date and (group.last_warning or not has_reported_up_to_date):
                        self._report_up_to_date(group, subject)
                        has_reported_up_to_date = True
                if not has_more_work:
                    self._sleep_between_polls(pass_started_at_s + POLL_INTERVAL_S - time.monotonic())

    def _report_up_to_date(self, group: _GroupBackupState, subject: str) -> None:
        """Announce that ``subject``, such as "the backup", has caught up, and clear the group's warning."""
        capitalized_subject = subject[0].upper() + subject[1:]
        self._inform(f"{capitalized_subject} is up to date in {self._bucket.url}")
        self._warning_throttle.reset_topic(group.name)
        group.last_warning = None

    def _create_copier(self, group: _GroupBackupState, chain: BackupChain) -> ClusterCopier:
        def warn(text: str) -> None:
            self._report_failure(f"group {group.name}: {text}" if len(self._groups) > 1 else text, group)

        return ClusterCopier(
            self._bucket, chain, group.remote, snapshot_interval_s=self._snapshot_interval_s, warn=warn
        )

    def _run_maintenance_loop(self) -> None:
        while not self._stop_requested.wait(MAINTENANCE_INTERVAL_S):
            with self._convert_errors_to_warnings("the backup can't be checked"):
                # If the record of the bucket's owner is missing or changed, other objects may be gone too.
                has_lost_ownership = self._bucket.read_owner_cluster_id() != self._home_cluster_id
                self._maintenance.refresh_listing_if_due(force=has_lost_ownership)
                if has_lost_ownership:
                    self._claim_bucket()
            with self._convert_errors_to_warnings("old objects weren't merged or deleted"):
                self._maintenance.prune_and_merge()
            with self._convert_errors_to_warnings("the backup can't be checked"):
                self._maintenance.scrub_objects()

    @contextmanager
    def _convert_errors_to_warnings(
        self, prefix: str, group: _GroupBackupState | None = None
    ) -> Iterator[None]:
        """Turn backup and client errors into warnings, so that the caller's loop retries.

        Each warning starts with ``prefix``. ``BackupDivergedError`` is fatal, and propagates.
        """
        try:
            yield
        except BackupDivergedError:
            raise
        except DestinationFull as error:
            self._maintenance.is_bucket_full = True
            self.metrics.refused_writes.inc()
            advice = (
                "Deleting expired objects. If this persists, add space, or restart with a shorter --retain"
            )
            self._report_failure(f"{prefix}: {error}. {advice}", group)
        except BackupError as error:
            self._report_failure(f"{prefix}: {error}{_RETRY_SUFFIX}", group)
        except RaftkvError as error:
            is_home_group = group is self._groups.get(self._home_cluster_id)
            reason = self._detect_cluster_replacement() if is_home_group else None
            if not reason:
                reason = str(error).rstrip(".") + _RETRY_SUFFIX
            self._report_failure(f"{prefix}: {reason}", group)

    def _detect_cluster_replacement(self) -> str | None:
        """Return a warning if the endpoints now belong to another store, or else None."""
        with suppress(RaftkvError), self._client.with_endpoints(self._client.endpoints) as client:
            table = client.shards.table(timeout=_REPLACEMENT_CHECK_TIMEOUT_S)
            if table.cluster_id not in self._groups:
                return (
                    f"{table.endpoint} now belongs to another cluster ({table.cluster_id}, not "
                    f"{self._home_cluster_id}). If it was restored or recreated, restart this command with "
                    "a new path"
                )
        return None

    def _report_failure(self, text: str, group: _GroupBackupState | None = None) -> None:
        """Count a failure, record ``text`` as the last warning, and show it unless it is throttled."""
        self.metrics.failures.inc()
        if group is None:
            self._last_general_warning = text
        else:
            group.last_warning = text
        self._warning_throttle.warn(_GENERAL_TOPIC if group is None else group.name, text)
