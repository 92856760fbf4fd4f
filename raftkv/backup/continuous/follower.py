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
from raftkv.backup.continuous.bucket import Bucket
from raftkv.backup.continuous.catalog import Chain, chains_of
from raftkv.backup.continuous.copier import Copier, Diverged
from raftkv.backup.continuous.keeper import ROUND_S, Keeper
from raftkv.backup.continuous.metrics import Metrics
from raftkv.backup.continuous.notices import Notices
from raftkv.backup.continuous.retention import RetentionPolicy
from raftkv.backup.errors import BackupError, DestinationUnavailable, Full, start_errors_translated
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
_PROBE_S = 2.0
_UNLISTED_S = 10.0
_MAX_READY_LAG_S = 60.0

T = TypeVar("T")


class _Remote:
    """Reads from the nodes of one cluster, as a ``copier.Source``. Update ``urls`` when they change."""

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        self.urls = urls
        self._client = client
        self._cluster_id = cluster_id
        self._reader: GroupReader | None = None

    def table(self) -> ShardTable:
        return self._ask(GroupReader.table)

    def read_log(self, after: int) -> bytes:
        return self._ask(lambda reader: reader.read_log(after))

    @contextmanager
    def snapshot(self) -> Iterator[ReadableFile]:
        with closing(self._connect()) as reader, closing(reader.download("linearizable")) as download:
            yield download

    def check_supported(self) -> None:
        """Request a snapshot, to fail early if the user may not make backups, or there is custom state."""
        with start_errors_translated(), self.snapshot() as download:
            reader = SnapshotReader(download, Path("the node's snapshot"))
            if is_custom_chunk(next(iter(reader), b"")):
                raise BadRequest(CUSTOM_STATE_UNSUPPORTED)

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _connect(self) -> GroupReader:
        return GroupReader(self._client, self._cluster_id, self.urls)

    def _ask(self, call: Callable[[GroupReader], T]) -> T:
        self._reader = self._reader or self._connect()
        try:
            return call(self._reader)
        except RaftkvError:
            # The next reader tries all addresses again.
            self.close()
            raise


class _GroupBackup:
    """The state of the backup of one group."""

    def __init__(self, name: str, remote: _Remote, started_s: float) -> None:
        self.name = name
        self.remote = remote

        # This is None until the end of the existing backup has been read.
        self.copier: Copier | None = None

        self.is_removed = False

        # The last warning. It is cleared when the backup is up to date again.
        self.problem: str | None = None

        # The lag counts from this time while nothing can be restored.
        self._started_s = started_s

    @property
    def confirmed_s(self) -> float | None:
        return None if self.copier is None else self.copier.confirmed_s

    def has(self, moment_s: float) -> bool:
        """Whether all writes that were acknowledged before that moment can be restored."""
        return (self.confirmed_s or -inf) >= moment_s

    def lag_s(self) -> float:
        return time.monotonic() - (self.confirmed_s or self._started_s)


class Follower:
    """Copies all groups of a store to a bucket. Its threads end with the process."""

    def __init__(
        self,
        client: Client,
        bucket: Bucket,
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
        self.metrics = Metrics(self._lags_s, self._is_ready)
        self._inform = inform
        self._notices = Notices(warn)
        self._client = client
        self._bucket = bucket
        self._every_s = every_s
        self._retain_s = retain_s
        self._retention = RetentionPolicy(bucket, inform, lambda text: self._notices.warn("", text))
        self._keeper = Keeper(bucket, self._copiers, self.metrics, retention=self._retention, warn=self._warn)
        self._home_id = ""

        # The groups by cluster id. Several threads read this dict, so it is replaced and never changed.
        self._groups: dict[str, _GroupBackup] = {}

        self._threads: list[Future[None]] = []

        # The last warning that isn't about a single group.
        self._problem: str | None = None

        self._stopped_s = inf
        self._is_stopping = threading.Event()
        self._is_complete = threading.Event()

    def run(self, signals: Callable[[], int], stop_timeout_s: float) -> None:
        """Copy until the first signal, and return when all writes from before it can be restored.

        ``signals`` returns how many signals have arrived. Raises ``BackupError`` if the last writes aren't
        copied within ``stop_timeout_s`` or before a second signal, and after an error that a retry can't fix.
        Raises ``RaftkvError`` only if the cluster rejects the backup at startup.
        """
        self._threads.append(run_in_daemon_thread(self._follow_store))
        while not signals():
            self._pause()
        self._stopped_s = time.monotonic()
        self._is_stopping.set()
        while not self._is_complete.is_set():
            if signals() > 1:
                raise self._incomplete("before the second signal")
            if time.monotonic() > self._stopped_s + stop_timeout_s:
                raise self._incomplete(f"within {stop_timeout_s:g} s (--stop-timeout)")
            self._pause()
        self._inform(f"Stopped. {self._bucket.url} has all writes that were acknowledged before the signal")

    def _lags_s(self) -> dict[str, float]:
        lags_s = {group.name: group.lag_s() for group in self._groups.values()}
        return lags_s or {"": time.monotonic() - self._started_s}

    def _is_ready(self) -> bool:
        """Return whether this process has stored a recent restore point for every group."""
        groups = self._groups.values()
        return bool(groups) and all(group.has(time.monotonic() - _MAX_READY_LAG_S) for group in groups)

    def _pause(self) -> None:
        """Wait briefly. If a thread has ended with an error, raise that error."""
        self._is_complete.wait(_TICK_S)
        for ended in [each for each in self._threads if each.done()]:
            self._threads.remove(ended)
            ended.result()

    def _incomplete(self, when: str) -> BackupError:
        behind = [each for each in self._groups.values() if not each.has(self._stopped_s)]
        if behind and all(each.confirmed_s for each in behind):
            lag = format_duration(1000 * max(each.lag_s() for each in behind))
            state = f"may lack the writes of the last {lag}"
        else:
            state = "may be out of date, or impossible to restore"
        problem = next((each.problem for each in behind if each.problem), self._problem)
        warning = f". The last warning was: {problem.removesuffix('. Trying again')}" if problem else ""
        return BackupError(
            f"The last writes weren't copied {when}, so {self._bucket.url} {state}. Run this "
            f"command again to copy them{warning}"
        )

    def _follow_store(self) -> None:
        """Follow the list of groups, until the backup is complete after a signal."""
        known = self._retry_at_startup(self._client.shards.table)
        home = known.group(known.home)
        self._home_id = home.cluster_id
        with closing(_Remote(self._client, home.cluster_id, home.urls)) as remote:
            self._retry_at_startup(remote.check_supported)
            chains = self._retry_at_startup(self._claim)
            self._retry_at_startup(lambda: self._retention.start(self._retain_s))
            table = self._retry_at_startup(remote.table)
            self._follow_groups(table, chains)
            self._threads.append(run_in_daemon_thread(self._keep))
            listed_s = time.monotonic()
            while True:
                self._sleep(POLL_S)
                # NB: list the groups only after their last entries were copied, because these may add a
                # group.
                was_copied = self._is_copied()
                try:
                    newer = remote.table()
                except RaftkvError as error:
                    # Usually, the home cluster's copier fails, too, and reports the cause.
                    if time.monotonic() - listed_s > _UNLISTED_S and not self._groups[self._home_id].problem:
                        self._warn(self._replacement() or f"the cluster can't be read: {error}. Trying again")
                    continue
                listed_s = time.monotonic()
                if newer.version >= table.version:
                    table = newer
                    remote.urls = newer.group(newer.home).urls
                    self._follow_groups(table, chains)
                if was_copied:
                    with self._warning_on_failure("the backup can't be checked"):
                        self._keeper.check_newest()
                        if self._is_copied():
                            break
        self._is_complete.set()

    def _retry_at_startup(self, step: Callable[[], T]) -> T:
        """Retry ``step`` after transient errors. Other errors suggest a misconfiguration, and raise."""
        while True:
            try:
                result = step()
            except (DestinationUnavailable, Full, RaftkvError) as error:
                if isinstance(error, RaftkvError) and not is_transient(error):
                    raise
                self._warn(f"the backup can't start: {str(error).rstrip('.')}. Trying again")
                self._sleep(POLL_S)
            else:
                self._problem = None
                return result

    def _is_copied(self) -> bool:
        return all(each.has(self._stopped_s) for each in self._groups.values())

    def _sleep(self, duration_s: float) -> None:
        """Sleep for ``duration_s``. A signal shortens this pause and all later pauses."""
        if self._is_stopping.wait(duration_s):
            time.sleep(_TICK_S)

    def _claim(self) -> dict[str, Chain]:
        chains = chains_of(self._bucket.sizes())
        is_foreign = any(each.home_id != self._home_id for each in chains.values())
        if is_foreign or not self._bucket.claim(self._home_id):
            raise Diverged(
                f"{self._bucket.url} has the backup of another cluster, and wasn't changed. "
                "A cluster that was restored or created anew needs a new path"
            )
        return chains

    def _follow_groups(self, table: ShardTable, chains: dict[str, Chain]) -> None:
        """Start and stop copying groups to match ``table``. New groups take their chains from ``chains``."""
        former = self._groups
        groups = {}
        started_s = time.monotonic() if former else self._started_s
        for each in table.groups:
            group = former.get(each.cluster_id)
            group = group or _GroupBackup(
                each.name, _Remote(self._client, each.cluster_id, each.urls), started_s
            )
            groups[each.cluster_id], group.remote.urls = group, each.urls
        self._groups = groups
        for cluster_id in former.keys() - groups.keys():
            former[cluster_id].is_removed = True
        for cluster_id in groups.keys() - former.keys():
            group = groups[cluster_id]
            chain = chains.pop(cluster_id, Chain(self._home_id, cluster_id))
            self._threads.append(run_in_daemon_thread(self._copy, group, chain))

    def _copiers(self) -> dict[str, Copier | None]:
        return {cluster_id: group.copier for cluster_id, group in self._groups.items()}

    def _copy(self, group: _GroupBackup, chain: Chain) -> None:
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
                with self._warning_on_failure(f"{name} failed", group):
                    copier = group.copier = group.copier or Copier(
                        self._bucket, chain, group.remote, every_s=self._every_s, warn=warn
                    )
                    if not group.has(self._stopped_s):
                        is_busy = copier.step(confirms=self._is_stopping.is_set())
                    is_well = group.has(began_s) and not copier.has_failed_snapshot
                    if is_well and (group.problem or not is_announced):
                        self._inform(f"T{name[1:]} is up to date in {self._bucket.url}")
                        self._notices.resolve(group.name)
                        is_announced = True
                        group.problem = None
                if not is_busy:
                    self._sleep(began_s + POLL_S - time.monotonic())

    def _keep(self) -> None:
        while not self._is_stopping.wait(ROUND_S):
            is_unmarked = False
            with self._warning_on_failure("the backup can't be checked"):
                is_unmarked = self._bucket.owner() != self._home_id
                self._keeper.check(at_once=is_unmarked)
                if is_unmarked:
                    self._claim()
            with self._warning_on_failure("old objects weren't merged or deleted"):
                self._keeper.tidy()
            with self._warning_on_failure("the backup can't be checked"):
                self._keeper.read_back()

    @contextmanager
    def _warning_on_failure(self, subject: str, group: _GroupBackup | None = None) -> Iterator[None]:
        try:
            yield
        except Diverged:
            raise
        except Full as error:
            self._keeper.is_full = True
            self.metrics.refused_writes.inc()
            advice = "Deleting what has expired. If this lasts, add space, or restart with a shorter --retain"
            self._warn(f"{subject}: {error}. {advice}", group)
        except BackupError as error:
            self._warn(f"{subject}: {error}. Trying again", group)
        except RaftkvError as error:
            why = self._replacement() if group is self._groups.get(self._home_id) else None
            self._warn(f"{subject}: {why or f'{error}'.rstrip('.') + '. Trying again'}", group)

    def _replacement(self) -> str | None:
        """Return a warning if the endpoints now belong to another store, or else None."""
        with suppress(RaftkvError), self._client.with_endpoints(self._client.endpoints) as client:
            table = client.shards.table(timeout=_PROBE_S)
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
            self._problem = text
        else:
            group.problem = text
        self._notices.warn("" if group is None else group.name, text)
