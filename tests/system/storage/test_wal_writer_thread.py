"""Tests for ``WalWriterThread``: ordering, batching, I/O failures and full disks."""

import asyncio
import errno
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from queue import Empty, SimpleQueue

import pytest

from raftkv.consensus.types import Index
from raftkv.errors import FatalNodeError
from raftkv.replica import interfaces
from raftkv.storage.disk import OsFileSystem, WalWriterThread
from raftkv.storage.recovery import RecoveredLog
from raftkv.storage.segment import FILE_HEADER_BYTES
from tests.support.storage.faulty_files import FaultyFileSystem, FullUntilUnlinkFileSystem, TornWriteMode
from tests.support.storage.samples import (
    DIRECTORY,
    apply_writes,
    get_entry_indexes,
    make_entry,
    make_write,
    open_wal,
)
from tools.harness.waiting import DEADLINE_S, block_until


class BlockingSyncFiles(FaultyFileSystem):
    """A slow disk: while ``blocks_syncs`` is set, each sync blocks until the test releases it."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks_syncs = False
        self.started_syncs: SimpleQueue[None] = SimpleQueue()
        self.sync_permits: SimpleQueue[None] = SimpleQueue()

    def consume_sync_errno(self) -> int:
        if self.blocks_syncs:
            self.started_syncs.put(None)
            self.sync_permits.get(timeout=DEADLINE_S)
        return super().consume_sync_errno()


class WriterHarness:
    """Stands in for the event loop: the test decides when the writer's posted callbacks run."""

    def __init__(self, files: FaultyFileSystem, segment_bytes: int = 1 << 20, **options: int) -> None:
        self.posted: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self.done: list[int] = []
        self.failures: list[BaseException] = []
        self.fsyncs: list[float] = []
        wal, _ = open_wal(files, segment_bytes=segment_bytes)
        self.disk = WalWriterThread(
            wal, self.posted.put, self.failures.append, on_fsync=self.fsyncs.append, **options
        )

    def write(self, index: int, data: bytes = b"value") -> None:
        self.disk.write(make_write(make_entry(index, data)), lambda: self.done.append(index))

    def run_one(self) -> None:
        self.posted.get(timeout=DEADLINE_S)()

    def run_rest(self) -> None:
        """Run the remaining callbacks. Call this after ``close``, when no more can be posted."""
        while not self.posted.empty():
            self.posted.get()()


def test_wal_writer_accepts_keyword_argument_names_of_storage_protocol() -> None:
    owner = WriterHarness(FaultyFileSystem())
    storage: interfaces.Storage = owner.disk
    try:
        storage.write(write=make_write(make_entry(1)), on_durable=lambda: owner.done.append(1))
        owner.run_one()
    finally:
        owner.disk.close()
    assert owner.done == [1]


def test_write_callback_is_posted_to_caller_thread_only_after_fsync() -> None:
    files = BlockingSyncFiles()
    owner = WriterHarness(files)
    files.blocks_syncs = True
    owner.write(1)
    files.started_syncs.get(timeout=DEADLINE_S)
    with pytest.raises(Empty):
        owner.posted.get_nowait()
    files.blocks_syncs = False
    files.sync_permits.put(None)
    call = owner.posted.get(timeout=DEADLINE_S)
    assert owner.done == [], "the disk's thread only posts"
    call()
    assert owner.done == [1]
    owner.disk.close()


def test_consecutive_slow_fsync_count_resets_after_fast_fsync() -> None:
    owner = WriterHarness(FaultyFileSystem(), slow_fsync_ms=-1)
    counts = []
    for index, limit_ms in enumerate([-1, -1, float("inf"), -1], 1):
        owner.disk._slow_fsync_ms = limit_ms
        owner.write(index)
        owner.run_one()
        counts.append(owner.disk.statistics().consecutive_slow_fsyncs)
    owner.disk.close()
    assert counts == [1, 2, 0, 1]
    assert 0 < owner.disk.statistics().time_since_fsync_s < owner.disk.statistics().time_since_fsync_s


def test_queued_writes_are_batched_into_single_write_and_fsync() -> None:
    files = BlockingSyncFiles()
    owner = WriterHarness(files)
    before = files.writes, files.syncs
    files.blocks_syncs = True
    owner.write(1)
    files.started_syncs.get(timeout=DEADLINE_S)
    for index in range(2, 101):
        owner.write(index)
    assert owner.disk.statistics().queued_operations == 99
    assert owner.disk.statistics().current_fsync_elapsed_s > 0
    files.blocks_syncs = False
    files.sync_permits.put(None)
    owner.run_one()
    assert owner.done == [1]
    owner.run_one()
    assert owner.done == list(range(1, 101))
    assert (files.writes - before[0], files.syncs - before[1]) == (2, 2)
    owner.disk.close()
    statistics = owner.disk.statistics()
    assert (
        statistics.completed_writes,
        statistics.fsyncs,
        statistics.queued_operations,
        statistics.failed,
    ) == (100, 2, 0, False)
    assert statistics.current_fsync_elapsed_s == 0
    assert (
        owner.fsyncs[-1]
        == statistics.last_fsync_duration_s
        <= statistics.slowest_fsync_s
        == max(owner.fsyncs)
    )
    assert statistics.total_fsync_s == pytest.approx(sum(owner.fsyncs))
    assert statistics.appended_bytes > 100 * 64


def test_queued_writes_are_split_into_batches_by_max_batch_bytes() -> None:
    files = BlockingSyncFiles()
    owner = WriterHarness(files, max_batch_bytes=1000)
    before = files.syncs
    files.blocks_syncs = True
    owner.write(1)
    files.started_syncs.get(timeout=DEADLINE_S)
    for index in range(2, 12):
        owner.write(index, bytes(400))
    files.blocks_syncs = False
    files.sync_permits.put(None)
    owner.disk.close()
    owner.run_rest()
    assert owner.done == list(range(1, 12))
    # The first write, then batches of 3, 3, 3 and 1 writes of 400 bytes, and finally the manifest.
    assert files.syncs - before == 1 + 4 + 1


def test_empty_write_completes_without_fsync() -> None:
    files = FaultyFileSystem()
    owner = WriterHarness(files)
    syncs = files.syncs
    owner.disk.write(make_write(), lambda: owner.done.append(0))
    owner.run_one()
    assert (owner.done, files.syncs) == ([0], syncs)
    owner.disk.close()


def test_close_flushes_queued_writes_and_ignores_later_writes() -> None:
    files = FaultyFileSystem()
    owner = WriterHarness(files)
    for index in range(1, 50):
        owner.write(index)
    owner.disk.close()
    owner.disk.close()
    owner.write(50)
    owner.run_rest()
    assert owner.done == list(range(1, 50))
    files.lose_power(TornWriteMode.LOST)
    assert get_entry_indexes(open_wal(files)[1]) == list(range(1, 50))


@pytest.mark.parametrize(
    ("fault", "code", "message"),
    [
        ("fail_sync_at", errno.EIO, "fdatasync failed: Input/output error"),
        ("fail_write_at", errno.EFBIG, "writing failed: File too large"),
    ],
)
@pytest.mark.parametrize("nth", [1, 2, 5])
@pytest.mark.parametrize("tear", TornWriteMode)
def test_no_write_is_acknowledged_after_first_io_failure(
    fault: str, code: int, message: str, nth: int, tear: TornWriteMode
) -> None:
    files = FaultyFileSystem(seed=nth)
    owner = WriterHarness(files)
    setattr(files, fault, (files.writes if fault == "fail_write_at" else files.syncs) + nth)
    files.write_errno = files.sync_errno = code
    for index in range(1, nth):
        owner.write(index)
        owner.run_one()
    for index in range(nth, nth + 4):
        owner.write(index)
    while not owner.failures:
        owner.run_one()
    syncs = files.syncs
    owner.write(nth + 4)
    owner.disk.close()
    owner.run_rest()
    assert owner.done == list(range(1, nth)), "what was acknowledged before, and no more"
    (failure,) = owner.failures
    assert isinstance(failure, FatalNodeError)
    assert failure.exit_code == 74
    assert message in str(failure)
    assert files.syncs == syncs, "a failed fsync is not tried again"
    assert owner.disk.statistics().failed
    files.lose_power(tear)
    _, recovered = open_wal(files)
    model = apply_writes(RecoveredLog(), [make_write(make_entry(index)) for index in range(1, nth)])
    assert replace(recovered.log, entries=recovered.log.entries[: nth - 1]) == model


def test_compaction_runs_in_queue_order_between_writes() -> None:
    files = BlockingSyncFiles()
    owner = WriterHarness(files, segment_bytes=600)
    for index in range(1, 4):
        owner.write(index, bytes(300))
        owner.run_one()
    files.blocks_syncs = True
    owner.write(4, bytes(300))
    files.started_syncs.get(timeout=DEADLINE_S)
    owner.write(5)
    owner.disk.compact_through(Index(5), lambda: owner.done.append(-5))
    owner.write(6)
    assert len(files.list_directory(DIRECTORY)) > 3
    files.blocks_syncs = False
    files.sync_permits.put(None)
    owner.disk.close()
    owner.run_rest()
    assert owner.done == [1, 2, 3, 4, 5, -5, 6]
    assert owner.disk.statistics().completed_writes == 6
    recovered = open_wal(files, segment_bytes=600)[1]
    assert (recovered.log.boundary.index, get_entry_indexes(recovered)) == (4, [5, 6])


def test_failed_segment_removal_is_reported_and_compaction_never_completes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(path: Path) -> None:
        raise OSError(errno.EIO, "Input/output error")

    files = BlockingSyncFiles()
    owner = WriterHarness(files, segment_bytes=600)
    for index in range(1, 4):
        owner.write(index, bytes(300))
        owner.run_one()
    monkeypatch.setattr(files, "unlink", fail)
    owner.disk.compact_through(Index(2), lambda: owner.done.append(-2))
    owner.run_one()
    (failure,) = owner.failures
    assert "removing a segment failed" in str(failure)
    owner.disk.compact_through(Index(2), lambda: owner.done.append(-2))
    owner.disk.close()
    owner.run_rest()
    assert owner.done == [1, 2, 3]


def test_fsync_failure_is_reported_once_for_all_queued_writes() -> None:
    files = BlockingSyncFiles()
    owner = WriterHarness(files, max_batch_bytes=1)
    files.blocks_syncs = True
    owner.write(1)
    files.started_syncs.get(timeout=DEADLINE_S)
    for index in range(2, 6):
        owner.write(index)
    files.blocks_syncs = False
    files.fail_sync_at = files.syncs + 1
    files.sync_permits.put(None)
    owner.disk.close()
    owner.run_rest()
    assert (owner.done, len(owner.failures)) == ([], 1)


def test_write_with_index_gap_fails_with_internal_error_exit_code() -> None:
    owner = WriterHarness(FaultyFileSystem())
    owner.write(7)
    owner.run_one()
    owner.disk.close()
    assert owner.done == []
    assert [getattr(failure, "exit_code", None) for failure in owner.failures] == [70]


def test_write_becomes_durable_even_if_event_loop_is_closed() -> None:
    """At process exit, the loop may close before the last write is durable."""

    def closed(call: Callable[[], object]) -> None:
        raise RuntimeError("Event loop is closed")

    files = FaultyFileSystem()
    wal, _ = open_wal(files)
    failures: list[BaseException] = []
    disk = WalWriterThread(wal, closed, failures.append)
    disk.write(make_write(make_entry(1)), lambda: None)
    disk.close()
    files.lose_power(TornWriteMode.LOST)
    assert get_entry_indexes(open_wal(files)[1]) == [1]
    assert failures == []


async def test_writes_to_real_disk_complete_in_order_on_event_loop_thread(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    wal, _ = open_wal(OsFileSystem(), tmp_path)
    failed: asyncio.Future[None] = loop.create_future()
    disk = WalWriterThread(wal, loop.call_soon_threadsafe, failed.set_exception)
    done: list[int] = []
    all_done = asyncio.Event()
    threads = set()

    def complete(index: int) -> None:
        threads.add(threading.current_thread())
        done.append(index)
        if index == 300:
            all_done.set()

    for index in range(1, 301):
        disk.write(make_write(make_entry(index)), lambda index=index: complete(index))  # type: ignore[misc]
        if index % 7 == 0:
            await asyncio.sleep(0)
    await asyncio.wait_for(all_done.wait(), DEADLINE_S)
    disk.close()
    assert done == list(range(1, 301))
    assert threads == {threading.current_thread()}
    assert not failed.done()
    wal, recovered = open_wal(OsFileSystem(), tmp_path)
    wal.close()
    assert get_entry_indexes(recovered) == list(range(1, 301))


def test_compaction_frees_space_for_earlier_write_blocked_on_full_disk() -> None:
    files = FullUntilUnlinkFileSystem()
    owner = WriterHarness(files, segment_bytes=FILE_HEADER_BYTES)
    for index in range(1, 6):
        owner.write(index)
        owner.run_one()
    segments = len(files.list_directory(DIRECTORY))
    files.is_full = True
    owner.write(6)
    owner.disk.compact_through(Index(3), lambda: owner.done.append(0))
    while 0 not in owner.done:  # NB: the two may complete together
        owner.run_one()
    owner.disk.close()
    assert owner.done == [1, 2, 3, 4, 5, 6, 0]
    assert owner.failures == []
    assert len(files.list_directory(DIRECTORY)) < segments


def test_close_abandons_write_blocked_on_full_disk() -> None:
    files = FaultyFileSystem()
    owner = WriterHarness(files)
    owner.write(1)
    owner.run_one()
    files.is_full = True
    owner.write(2)
    owner.disk.close()
    owner.run_rest()
    assert owner.done == [1]
    files.clear_faults()
    files.on_process_death()
    _, recovered = open_wal(files)
    assert get_entry_indexes(recovered) == [1]


def test_wal_at_byte_limit_accepts_vote_but_blocks_entry_until_limit_rises() -> None:
    owner = WriterHarness(FaultyFileSystem())
    owner.disk.limit_appended_bytes(100)
    owner.disk.write(make_write(term=2, vote="n2"), lambda: owner.done.append(0))
    owner.run_one()
    owner.write(1, bytes(200))
    block_until(lambda: owner.disk.statistics().is_full)
    assert owner.posted.empty()
    owner.disk.limit_appended_bytes(1_000)
    owner.run_one()
    assert (owner.done, owner.disk.statistics().is_full) == ([0, 1], False)
    owner.disk.close()


@pytest.mark.parametrize("is_waiting", [True, False])
def test_forced_log_discard_leaves_single_wal_segment_and_blocks_further_appends(is_waiting: bool) -> None:
    files = FaultyFileSystem()
    owner = WriterHarness(files, segment_bytes=1_024)
    for index in range(1, 6):
        owner.write(index, bytes(1_000))
        owner.run_one()

    def segments() -> int:
        return sum(name.endswith(".log") for name in files.list_directory(DIRECTORY))

    assert segments() > 1
    if is_waiting:
        owner.disk.limit_appended_bytes(0)
        owner.write(6)
    owner.disk.force_discard_through(Index(5))
    block_until(lambda: segments() == 1)
    owner.write(7 if is_waiting else 6)
    block_until(lambda: owner.disk.statistics().is_full)
    assert owner.disk.statistics().completed_writes == 5
    owner.disk.close()


def test_close_drops_writes_blocked_by_byte_limit_without_reporting_failure() -> None:
    files = FaultyFileSystem()
    owner = WriterHarness(files)
    owner.disk.limit_appended_bytes(0)
    owner.write(1)
    owner.disk.close()
    owner.run_rest()
    assert (owner.done, owner.failures) == ([], [])
    assert get_entry_indexes(open_wal(files)[1]) == []
