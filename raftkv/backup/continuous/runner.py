"""Runs a continuous backup: finds the groups of a store, and has a thread copy each of them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import TypeVar

from raftkv import Client, ShardTable
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.catalog import BackupChain, group_into_chains
from raftkv.backup.continuous.copier import BackupDivergedError, ClusterCopier
from raftkv.backup.continuous.maintenance import MAINTENANCE_INTERVAL_S, BackupMaintenance
from raftkv.backup.continuous.metrics import BackupMetrics
from raftkv.backup.continuous.retention import RetentionPolicy
from raftkv.backup.continuous.warning_throttle import WarningThrottle
from raftkv.backup.errors import BackupError, DestinationFull, DestinationUnavailable, translate_node_errors
from raftkv.backup.group_reader import GroupReader
from raftkv.base.text import format_duration
from raftkv.base.threads import run_in_daemon_thread
from raftkv.client.retry_state import is_transient
from raftkv.errors import BadRequest, RaftkvError
from raftkv.replica.excerpt import CUSTOM_STATE_UNSUPPORTED
from raftkv.state_machine.engine.custom_chunks import is_custom_chunk
from raftkv.storage.files import ReadableFile
from raftkv.storage.snapshot import SnapshotReader

POLL_S = 1.0
_TICK_S = 0.1
_PROBE_TIMEOUT_S = 2.0
_STALE_TABLE_WARNING_S = 10.0
_MAX_READY_LAG_S = 60.0

T = TypeVar("T")


class _RemoteCluster:
    """Reads from the nodes of one cluster, as a ``copier.ClusterSource``. Update ``urls`` when they change."""

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        self.urls = urls
        self._client = client
        self._cluster_id = cluster_id
        self._reader: GroupReader | None = None

    def fetch_shard_table(self) -> ShardTable:
        return self._call_reader(GroupReader.fetch_shard_table)

    def read_log(self, after: int) -> bytes:
        return self._call_reader(lambda reader: reader.read_log(after))

    @contextmanager
    def open_snapshot(self) -> Iterator[ReadableFile]:
        with (
            closing(self._connect()) as reader,
            closing(reader.download_snapshot("linearizable")) as download,
        ):
            yield download

    def check_supported(self) -> None:
        """Request a snapshot, to fail early if the user may not make backups, or there is custom state."""
        with translate_node_errors(), self.open_snapshot() as download:
            reader = SnapshotReader(download, Path("the node's snapshot"))
            if is_custom_chunk(next(iter(reader), b"")):
                raise BadRequest(CUSTOM_STATE_UNSUPPORTED)

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _connect(self) -> GroupReader:
        return GroupReader(self._client, self._cluster_id, self.urls)

    def _call_reader(self, call: Callable[[GroupReader], T]) -> T:
        self._reader = self._reader or self._connect()
        try:
            return call(self._reader)
        except RaftkvError:
            # The next reader tries all addresses again.
            self.close()
            raise


class _GroupBackup:
    """The state of the backup of one group."""

    def __init__(self, name: str, remote: _RemoteCluster, started_s: float) -> None:
        self.name = name
        self.remote = remote

        # This is None until the end of the existing backup has been read.
        self.copier: ClusterCopier | None = None

        self.is_removed = False

        # The last warning. It is cleared when the backup is up to date again.
        self.last_warning: str | None = None

        # The lag counts from this time while nothing can be restored.
        self._started_s = started_s

    @property
    def confirmed_s(self) -> float | None:
        return None if self.copier is None else self.copier.confirmed_s

    def is_restorable_to(self, moment_s: float) -> bool:
        """Whether all writes that were acknowledged before that moment can be restored."""
        return (self.confirmed_s or -inf) >= moment_s

    def lag_s(self) -> float:
        return time.monotonic() - (self.confirmed_s or self._started_s)


class ContinuousBackup:
    """Copies all groups of a store to a bucket. Its threads end with the process."""

    def __init__(
        self,
        client: Client,
        bucket: BackupBucket,
        *,
        every_s: float,
        retain_s: float | None,
        inform: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        """Prepare a backup with a snapshot every ``every_s``, which keeps each moment for ``retain_s``.

        Without ``retain_s``, the retention that is stored in the bucket applies.

        ``inform`` gets a message when a group has caught up, and ``warn`` after a failure. Both are called
        from several threads.
        """
        self._started_s = time.monotonic()
        self.metrics = BackupMetrics(self._get_group_lags_s, self._is_ready)
        self._inform = inform
        self._warning_throttle = WarningThrottle(warn)
        self._client = client
        self._bucket = bucket
        self._snapshot_interval_s = every_s
        self._retain_s = retain_s
        self._retention = RetentionPolicy(bucket, inform, lambda text: self._warning_throttle.warn("", text))
        self._maintenance = BackupMaintenance(
            bucket, self._get_copiers, self.metrics, retention=self._retention, warn=self._warn
        )
        self._home_id = ""

        # The groups by cluster id. Several threads read this dict, so it is replaced and never changed.
        self._groups: dict[str, _GroupBackup] = {}

        self._threads: list[Future[None]] = []

        # The last warning that isn't about a single group.
        self._last_warning: str | None = None

        self._stopped_s = inf
        self._is_stopping = threading.Event()
        self._is_complete = threading.Event()

    def run(self, signals: Callable[[], int], stop_timeout_s: float) -> None:
        """Copy until the first signal, and return when all writes from before it can be restored.

        ``signals`` returns how many signals have arrived. Raises ``BackupError`` if the last writes aren't
        copied within ``stop_timeout_s`` or before a second signal, and after an error that a retry can't fix.
        Raises ``RaftkvError`` only if the cluster rejects the backup at startup.
        """
        self._threads.append(run_in_daemon_thread(self._run_discovery_loop))
        while not signals():
            self._wait_and_check_threads()
        self._stopped_s = time.monotonic()
        self._is_stopping.set()
        while not self._is_complete.is_set():
            if signals() > 1:
                raise self._make_incomplete_error("before the second signal")
            if time.monotonic() > self._stopped_s + stop_timeout_s:
                raise self._make_incomplete_error(f"within {stop_timeout_s:g} s (--stop-timeout)")
            self._wait_and_check_threads()
        self._inform(f"Stopped. {self._bucket.url} has all writes that were acknowledged before the signal")

    def _get_group_lags_s(self) -> dict[str, float]:
        lags_s = {group.name: group.lag_s() for group in self._groups.values()}
        return lags_s or {"": time.monotonic() - self._started_s}

    def _is_ready(self) -> bool:
        """Return whether this process has stored a recent restore point for every group."""
        groups = self._groups.values()
        return bool(groups) and all(
            group.is_restorable_to(time.monotonic() - _MAX_READY_LAG_S) for group in groups
        )

    def _wait_and_check_threads(self) -> None:
        """Wait briefly. If a thread has ended with an error, raise that error."""
        self._is_complete.wait(_TICK_S)
        for ended in [each for each in self._threads if each.done()]:
            self._threads.remove(ended)
            ended.result()

    def _make_incomplete_error(self, when: str) -> BackupError:
        behind = [each for each in self._groups.values() if not each.is_restorable_to(self._stopped_s)]
        if behind and all(each.confirmed_s for each in behind):
            lag = format_duration(1000 * max(each.lag_s() for each in behind))
            state = f"may lack the writes of the last {lag}"
        else:
            state = "may be out of date, or impossible to restore"
        problem = next((each.last_warning for each in behind if each.last_warning), self._last_warning)
        warning = f". The last warning was: {problem.removesuffix('. Trying again')}" if problem else ""
        return BackupError(
            f"The last writes weren't copied {when}, so {self._bucket.url} {state}. Run this "
            f"command again to copy them{warning}"
        )

    def _run_discovery_loop(self) -> None:
        """Follow the list of groups, until the backup is complete after a signal."""
        known = self._retry_at_startup(self._client.shards.table)
        home = known.group(known.home)
        self._home_id = home.cluster_id
        with closing(_RemoteCluster(self._client, home.cluster_id, home.urls)) as remote:
            self._retry_at_startup(remote.check_supported)
            chains = self._retry_at_startup(self._claim_bucket)
            self._retry_at_startup(lambda: self._retention.initialize(self._retain_s))
            table = self._retry_at_startup(remote.fetch_shard_table)
            self._reconcile_groups(table, chains)
            self._threads.append(run_in_daemon_thread(self._run_maintenance_loop))
            listed_s = time.monotonic()
            while True:
                self._sleep(POLL_S)
                # NB: list the groups only after their last entries were copied, because these may add a
                # group.
                was_copied = self._are_final_writes_copied()
                try:
                    newer = remote.fetch_shard_table()
                except RaftkvError as error:
                    # Usually, the home cluster's copier fails, too, and reports the cause.
                    if (
                        time.monotonic() - listed_s > _STALE_TABLE_WARNING_S
                        and not self._groups[self._home_id].last_warning
                    ):
                        self._warn(
                            self._detect_replaced_cluster()
                            or f"the cluster can't be read: {error}. Trying again"
                        )
                    continue
                listed_s = time.monotonic()
                if newer.version >= table.version:
                    table = newer
                    remote.urls = newer.group(newer.home).urls
                    self._reconcile_groups(table, chains)
                if was_copied:
                    with self._warn_on_failure("the backup can't be checked"):
                        self._maintenance.check_latest_restore_points()
                        if self._are_final_writes_copied():
                            break
        self._is_complete.set()

    def _retry_at_startup(self, step: Callable[[], T]) -> T:
        """Retry ``step`` after transient errors. Other errors suggest a misconfiguration, and raise."""
        while True:
            try:
                result = step()
            except (DestinationUnavailable, DestinationFull, RaftkvError) as error:
                if isinstance(error, RaftkvError) and not is_transient(error):
                    raise
                self._warn(f"the backup can't start: {str(error).rstrip('.')}. Trying again")
                self._sleep(POLL_S)
            else:
                self._last_warning = None
                return result

    def _are_final_writes_copied(self) -> bool:
        return all(each.is_restorable_to(self._stopped_s) for each in self._groups.values())

    def _sleep(self, duration_s: float) -> None:
        """Sleep for ``duration_s``. A signal shortens this pause and all later pauses."""
        if self._is_stopping.wait(duration_s):
            time.sleep(_TICK_S)

    def _claim_bucket(self) -> dict[str, BackupChain]:
        chains = group_into_chains(self._bucket.list_object_sizes())
        is_foreign = any(each.home_id != self._home_id for each in chains.values())
        if is_foreign or not self._bucket.claim_ownership(self._home_id):
            raise BackupDivergedError(
                f"{self._bucket.url} has the backup of another cluster, and wasn't changed. "
                "A cluster that was restored or created anew needs a new path"
            )
        return chains

    def _reconcile_groups(self, table: ShardTable, chains: dict[str, BackupChain]) -> None:
        """Start and stop copying groups to match ``table``. New groups take their chains from ``chains``."""
        former = self._groups
        groups = {}
        started_s = time.monotonic() if former else self._started_s
        for each in table.groups:
            group = former.get(each.cluster_id)
            group = group or _GroupBackup(
                each.name, _RemoteCluster(self._client, each.cluster_id, each.urls), started_s
            )
            groups[each.cluster_id], group.remote.urls = group, each.urls
        self._groups = groups
        for cluster_id in former.keys() - groups.keys():
            former[cluster_id].is_removed = True
        for cluster_id in groups.keys() - former.keys():
            group = groups[cluster_id]
            chain = chains.pop(cluster_id, BackupChain(self._home_id, cluster_id))
            self._threads.append(run_in_daemon_thread(self._run_copy_loop, group, chain))

    def _get_copiers(self) -> dict[str, ClusterCopier | None]:
        return {cluster_id: group.copier for cluster_id, group in self._groups.items()}

    def _run_copy_loop(self, group: _GroupBackup, chain: BackupChain) -> None:
        """Copy a group until the backup is complete. A removed group is copied one last time."""

        def warn(text: str) -> None:
            self._warn(f"group {group.name}: {text}" if len(self._groups) > 1 else text, group)

        is_announced = is_last = False
        with closing(group.remote):
            while not is_last and not self._is_complete.is_set():
                is_last = group.is_removed
                began_s = time.monotonic()
                is_busy = False
                name = f"the backup of group {group.name}" if len(self._groups) > 1 else "the backup"
                with self._warn_on_failure(f"{name} failed", group):
                    copier = group.copier = group.copier or ClusterCopier(
                        self._bucket, chain, group.remote, every_s=self._snapshot_interval_s, warn=warn
                    )
                    if not group.is_restorable_to(self._stopped_s):
                        is_busy = copier.copy_new_entries(force_segment=self._is_stopping.is_set())
                    is_well = group.is_restorable_to(began_s) and not copier.has_failed_snapshot
                    if is_well and (group.last_warning or not is_announced):
                        self._inform(f"T{name[1:]} is up to date in {self._bucket.url}")
                        self._warning_throttle.reset_topic(group.name)
                        is_announced = True
                        group.last_warning = None
                if not is_busy:
                    self._sleep(began_s + POLL_S - time.monotonic())

    def _run_maintenance_loop(self) -> None:
        while not self._is_stopping.wait(MAINTENANCE_INTERVAL_S):
            is_unmarked = False
            with self._warn_on_failure("the backup can't be checked"):
                is_unmarked = self._bucket.read_owner_id() != self._home_id
                self._maintenance.detect_missing_objects(force=is_unmarked)
                if is_unmarked:
                    self._claim_bucket()
            with self._warn_on_failure("old objects weren't merged or deleted"):
                self._maintenance.prune_and_merge()
            with self._warn_on_failure("the backup can't be checked"):
                self._maintenance.scrub_objects()

    @contextmanager
    def _warn_on_failure(self, subject: str, group: _GroupBackup | None = None) -> Iterator[None]:
        try:
            yield
        except BackupDivergedError:
            raise
        except DestinationFull as error:
            self._maintenance.is_full = True
            self.metrics.refused_writes.inc()
            advice = "Deleting what has expired. If this lasts, add space, or restart with a shorter --retain"
            self._warn(f"{subject}: {error}. {advice}", group)
        except BackupError as error:
            self._warn(f"{subject}: {error}. Trying again", group)
        except RaftkvError as error:
            why = self._detect_replaced_cluster() if group is self._groups.get(self._home_id) else None
            self._warn(f"{subject}: {why or f'{error}'.rstrip('.') + '. Trying again'}", group)

    def _detect_replaced_cluster(self) -> str | None:
        """Return a warning if the endpoints now belong to another store, or else None."""
        with suppress(RaftkvError), self._client.with_endpoints(self._client.endpoints) as client:
            table = client.shards.table(timeout=_PROBE_TIMEOUT_S)
            if table.cluster_id not in self._groups:
                return (
                    f"{table.endpoint} now belongs to another cluster ({table.cluster_id}, not "
                    f"{self._home_id}). If it was restored or created anew, restart this command with a new "
                    "path"
                )
        return None

    def _warn(self, text: str, group: _GroupBackup | None = None) -> None:
        self.metrics.failures.inc()
        if group is None:
            self._last_warning = text
        else:
            group.last_warning = text
        self._warning_throttle.warn("" if group is None else group.name, text)
