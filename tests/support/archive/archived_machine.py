"""A state machine with a file-backed archive, for tests that don't need a node."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from raftkv.archive import backfill, eviction, hot_keys, prefixes
from raftkv.archive.archive import Archive
from raftkv.archive.file import ArchiveFile
from raftkv.archive.range_gaps import prefix_range
from raftkv.archive.records import PeerArchiveReport
from raftkv.archive.watchdog import ArchiveThreadExecutor
from raftkv.consensus.types import NodeId
from raftkv.database.listing import RangeView
from raftkv.database.watching import Change, Watch
from raftkv.state_machine.commands.commands import Command, TrimHistory, encode
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.watch import WatchHub
from tests.support.state_machine.harness import StateMachineHarness

START_MS = 1_800_000_000_000
DAY_MS = 86_400_000
NEVER = float("inf")


class InlineArchiveExecutor:
    """An executor that runs calls inline, then yields so that other tasks run, as with a real thread."""

    async def run(self, call: Callable[[], Any]) -> Any:
        result = call()
        await asyncio.sleep(0)
        return result

    def submit(self, call: Callable[[], object]) -> None:
        call()


def merge_whole_index(file: ArchiveFile) -> None:
    with mock.patch.object(file.index, "_max_memory_bytes", 0):
        while file.merge_index(force=True):
            pass


def evict_prefix(file: ArchiveFile, prefix: bytes, step_bytes: float = NEVER) -> bool:
    """Do one step of eviction in which ``prefix`` is low-priority."""
    return eviction.evict_low_priority_changes(
        file, [eviction.LowPriorityRange(*prefix_range(prefix))], step_bytes
    )


def choose_hot_keys(file: ArchiveFile, retained_count: int) -> bool:
    """Choose the keys with more than ``retained_count`` changes, however little space they take."""
    with (
        mock.patch.multiple(hot_keys, MIN_RETAINED_VERSIONS=retained_count, _HARMLESS_HOT_SHARE=0),
        mock.patch.object(prefixes, "SMALL_PREFIX_SHARE", 0),
    ):
        return hot_keys.choose(file, prefixes.PrefixSizes(file))


def evict_hot_keys(file: ArchiveFile, retained_count: int, step_bytes: float = NEVER) -> bool:
    """Do one step of eviction in which keys with more than ``retained_count`` changes are hot."""
    return choose_hot_keys(file, retained_count) and eviction.evict_hot_key_changes(file, step_bytes)


class ArchivedMachine(StateMachineHarness):
    def __init__(
        self,
        path: Path,
        machine: KvMachine | None = None,
        max_bytes: int = 1 << 30,
        thread: ArchiveThreadExecutor | None = None,
    ) -> None:
        """Open an archive at ``path`` that evicts the history of the prefix ``busy/`` first."""
        super().__init__()
        self.machine = machine or self.machine
        self.store = self.machine.store
        self.wall_ms = START_MS
        self.machine.wall_clock = lambda: self.wall_ms
        self.hub = WatchHub(self.store, lambda call: None)
        self.file = ArchiveFile(path, "cluster", uses_fsync=False)
        self.archive = Archive(
            self.machine,
            self.file,
            thread or InlineArchiveExecutor(),
            max_bytes=max_bytes,
            max_age_ms=7 * DAY_MS,
            get_cluster_ms=lambda: self.time_ms,
            low_priority_prefixes=[b"busy/"],
        )

    def run(self, *commands: Command) -> int:
        """Apply the commands one second apart, and return the resulting revision."""
        for command in commands:
            self.wall_ms += 1000
            self.time_ms += 1000
            self.execute(encode(command))
        return self.store.revision

    def trim(self) -> None:
        self.run(TrimHistory(self.store.revision))

    async def merge_index(self) -> None:
        """Flush, and move the whole key index into the file."""
        await self.archive.flush()
        merge_whole_index(self.file)

    def view(self, revision: int, start: bytes = b"\x01", end: bytes | None = None) -> RangeView:
        return RangeView(self.store, revision, start, end, archive=self.archive)

    async def values(
        self, revision: int, start: bytes = b"\x01", end: bytes | None = None
    ) -> dict[bytes, bytes]:
        return {
            key: item.value for key, item in (await self.view(revision, start, end).read_page(None)).items
        }

    async def collect_watch_changes(
        self, after: int, start: bytes = b"\x01", end: bytes | None = None
    ) -> list[Change]:
        all_changes = []
        more = True
        with Watch(self.hub, start, end, after, self.archive) as watch:
            while more:
                await watch.prefetch_from_archive()
                changes, more = watch.pull_changes()
                all_changes += changes
        return all_changes


def start_backfill(node: ArchivedMachine, *others: ArchivedMachine | None) -> asyncio.Task[None]:
    """Start a task that backfills ``node`` from ``others``, in which None is a member that is down."""

    async def send_request(peer_id: NodeId, request: bytes) -> bytes:
        other = others[int(peer_id)]
        if (
            other is None
            or (response := await backfill.handle_backfill_request(other.archive, request)) is None
        ):
            raise OSError("no answer")
        return response

    names = [NodeId(str(index)) for index in range(len(others))]

    def get_reports() -> dict[NodeId, PeerArchiveReport]:
        return {
            name: peer.archive.backfill.build_peer_report()
            for name, peer in zip(names, others, strict=True)
            if peer
        }

    return asyncio.create_task(
        backfill.run_backfill_loop(node.archive, lambda: names, send_request, get_reports)
    )
