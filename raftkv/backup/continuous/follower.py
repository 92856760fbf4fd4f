"""Runs a continuous backup: finds the groups of a store, and has a thread copy each of them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from math import inf
from typing import NoReturn, TypeVar

from prometheus_client import CollectorRegistry, Counter, Gauge, start_http_server

from raftkv import Client, ShardTable
from raftkv.backup.continuous import upkeep
from raftkv.backup.continuous.bucket import Bucket
from raftkv.backup.continuous.catalog import Chain, chains_of
from raftkv.backup.continuous.copier import Copier, Diverged
from raftkv.backup.errors import BackupError, os_errors_translated
from raftkv.backup.group_reader import GroupReader
from raftkv.base.addresses import Address
from raftkv.base.threads import in_background
from raftkv.errors import RaftkvError
from raftkv.storage.files import ReadFile

POLL_S = 1.0
UPKEEP_S = 600.0
_REPEAT_WARNING_S = 60.0

T = TypeVar("T")


class _Remote:
    """The nodes of one cluster (``copier.Source``). Set ``urls`` when they change."""

    def __init__(self, client: Client, cluster_id: str, urls: Sequence[str]) -> None:
        self.urls = urls
        self._client, self._cluster_id = client, cluster_id
        self._reader: GroupReader | None = None

    def table(self) -> ShardTable:
        return self._ask(GroupReader.table)

    def read_log(self, after: int) -> bytes:
        return self._ask(lambda reader: reader.read_log(after))

    @contextmanager
    def snapshot(self) -> Iterator[ReadFile]:
        with closing(self._connect()) as reader, closing(reader.download("linearizable")) as download:
            yield download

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
            self.close()  # the next reader tries all addresses again
            raise


class _Group:
    """What the follower has for one cluster."""

    def __init__(self, name: str, remote: _Remote) -> None:
        self.name, self.remote = name, remote
        self.copier: Copier | None = None  # until it has read the end of the backup
        self.is_removed = threading.Event()
        self._found_s = time.monotonic()

    @property
    def confirmed_s(self) -> float | None:
        return None if self.copier is None else self.copier.confirmed_s

    def lag_s(self) -> float:
        return time.monotonic() - (self.confirmed_s or self._found_s)


class Follower:
    """Copies all groups of a store to a bucket, until its process ends."""

    def __init__(
        self,
        client: Client,
        bucket: Bucket,
        *,
        every_s: float,
        retain_s: float,
        inform: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        """``every_s``: between two snapshots. ``retain_s``: how long each moment can be restored.

        ``inform`` gets a message when a group has caught up, and ``warn`` after a failure. Both are called
        from several threads.
        """
        self._inform, self._on_warning = inform, warn
        self._client, self._bucket = client, bucket
        self._every_s, self._retain_s = every_s, retain_s
        self._groups: dict[str, _Group] = {}  # by cluster id
        self._threads: list[Future[None]] = []
        self._warned_s: dict[str, float] = {}
        self._registry = CollectorRegistry()
        self._lag = Gauge(
            "raftkv_backup_lag_seconds",
            "Age of the newest moment that can be restored.",
            ["group"],
            registry=self._registry,
        )
        self._failures = Counter(
            "raftkv_backup_failures", "Failures of the backup, which tries again.", registry=self._registry
        )

    def serve_metrics(self, address: Address) -> None:
        with os_errors_translated(f"can't listen at {address}"):
            start_http_server(address.port, "" if address.host == "*" else address.host, self._registry)

    def run(self, end_if_told: Callable[[], None]) -> NoReturn:
        """Raises ``BackupError`` and ``RaftkvError`` if it can't begin, and later only ``Diverged``."""
        known = self._client.shards.table()
        home = known.group(known.home)
        remote = _Remote(self._client, home.cluster_id, home.urls)
        table = remote.table()
        with remote.snapshot():  # the user may lack the permission, and the cluster may have no keys
            pass
        chains = self._claim(home.cluster_id)
        self._follow_groups(table, chains)
        self._threads.append(in_background(self._keep_up))
        while True:
            end_if_told()
            time.sleep(POLL_S)
            for ended in [each for each in self._threads if each.done()]:
                self._threads.remove(ended)
                ended.result()
            with self._survived("the groups can't be listed"):
                if (newer := remote.table()).version >= table.version:
                    table, remote.urls = newer, newer.group(newer.home).urls
                    self._follow_groups(table, chains)

    def _claim(self, home_id: str) -> dict[str, Chain]:
        chains = chains_of(self._bucket.sizes())
        if any(each.home_id != home_id for each in chains.values()) or not self._bucket.claim(home_id):
            raise BackupError(
                f"{self._bucket.url} has the backup of another cluster than {home_id}, and wasn't changed. A "
                "cluster that was restored or created anew needs a new path"
            )
        return chains

    def _follow_groups(self, table: ShardTable, chains: dict[str, Chain]) -> None:
        """Takes the chains of new groups out of ``chains``."""
        listed = {each.cluster_id: each for each in table.groups}
        for cluster_id in self._groups.keys() - listed.keys():
            removed = self._groups.pop(cluster_id)
            removed.is_removed.set()
            self._lag.remove(removed.name)
        for cluster_id, each in listed.items():
            if cluster_id not in self._groups:
                remote = _Remote(self._client, cluster_id, each.urls)
                group = self._groups[cluster_id] = _Group(each.name, remote)
                chain = chains.pop(cluster_id, Chain(table.cluster_id, cluster_id))
                self._lag.labels(each.name).set_function(group.lag_s)
                self._threads.append(in_background(self._copy, group, chain))
            self._groups[cluster_id].remote.urls = each.urls

    def _copy(self, group: _Group, chain: Chain) -> None:
        """Until the group is removed, and then once more."""
        subject, is_current, is_last = f"group {group.name} isn't backed up", False, False
        with closing(group.remote):
            while not is_last:
                is_last, began_s, is_busy = group.is_removed.is_set(), time.monotonic(), False
                with self._survived(subject):
                    group.copier = group.copier or Copier(
                        self._bucket,
                        chain,
                        group.remote,
                        every_s=self._every_s,
                        warn=lambda text: self._warn(f"group {group.name}", text),
                    )
                    is_busy = group.copier.step()
                if (group.confirmed_s or -inf) >= began_s and (not is_current or subject in self._warned_s):
                    self._inform(f"Group {group.name} is up to date in {self._bucket.url}")
                    is_current = True
                    self._warned_s.pop(subject, None)
                if not is_busy:
                    group.is_removed.wait(began_s + POLL_S - time.monotonic())

    def _keep_up(self) -> None:
        while True:
            with self._survived("old objects weren't merged or deleted"):
                for chain in chains_of(self._bucket.sizes()).values():
                    self._keep_up_chain(chain)
            time.sleep(UPKEEP_S)

    def _keep_up_chain(self, chain: Chain) -> None:
        group = self._groups.get(chain.cluster_id)
        now_ms = int(time.time() * 1000)
        if group is not None:  # NB: so neither a wrong clock nor a backup that stands still deletes anything
            now_ms = min(now_ms, chain.newest.until_ms if chain.newest else 0)
        oldest_ms = now_ms - int(self._retain_s * 1000)
        expired = upkeep.expired(chain, oldest_ms, now_ms, is_followed=group is not None)
        self._bucket.delete(expired)
        gone = set(expired)
        chain.segments = [each for each in chain.segments if chain.segment_name(each) not in gone]
        for problem in upkeep.merge(self._bucket, chain, now_ms):
            self._warn("some moments can't be restored", str(problem))
        if group is not None and group.copier is not None and not upkeep.is_whole(chain):
            group.copier.is_restorable = False

    @contextmanager
    def _survived(self, subject: str) -> Iterator[None]:
        try:
            yield
        except Diverged:
            raise
        except (BackupError, RaftkvError) as error:
            self._warn(subject, f"{error}. Trying again")

    def _warn(self, subject: str, text: str) -> None:
        self._failures.inc()
        if time.monotonic() - self._warned_s.get(subject, -inf) >= _REPEAT_WARNING_S:
            self._warned_s[subject] = time.monotonic()
            self._on_warning(f"{subject}: {text}")
