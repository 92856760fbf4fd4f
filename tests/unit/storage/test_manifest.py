"""Tests for the WAL manifest: a truncated log is detected and repaired, and no crash is mistaken for one."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import NO_MEMBERS, Entry, Index, LogEnd, NodeId, Term
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap.force_new_cluster import load_surviving_node_state
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.storage.bootstrap import (
    InitialClusterState,
    has_empty_log,
    initialize_log,
    load_or_create_identity,
)
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import IDENTITY_NAME, read_identity, record_incarnation, write_identity
from raftkv.storage.inspect import dump_wal, verify_data_dir
from raftkv.storage.manifest import MANIFEST_NAME, TruncatedLogError
from raftkv.storage.repair import execute_repair, plan_repair
from raftkv.storage.salvage import UnrepairableLogError
from raftkv.storage.scrub import CorruptFileReport, scrub
from raftkv.storage.segment import CorruptionError
from raftkv.storage.startup import OpenedStorage, open_storage
from raftkv.storage.wal import MANIFEST_TERM_HEADROOM
from tests.support.scale import scaled
from tests.support.storage.faulty_files import FaultyFileSystem
from tests.support.storage.machine import recover_all_entries, write_entry_snapshot
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, make_entry, make_snapshot_meta, make_write

MANIFEST = DIRECTORY / MANIFEST_NAME
IDENTITY = DIRECTORY / IDENTITY_NAME
SEGMENT_BYTES = 1_500
LATE_TERM = 2 * MANIFEST_TERM_HEADROOM
CRASH_MODES = [*TornWriteMode, None]  # None: the process is killed


@dataclass
class Node:
    """Uses storage as a node does, and tracks the term and entries that it has acknowledged."""

    files: FileSystem = field(default_factory=FaultyFileSystem)
    directory: Path = DIRECTORY
    term: int = 0
    entries: list[Entry] = field(default_factory=list)
    was_repaired: bool = False
    opened: OpenedStorage = field(init=False)

    def start(self, *, repairs: bool = False) -> OpenedStorage:
        files = self.files
        directory = self.directory
        identity = load_or_create_identity(files, directory, NODE)
        if not identity.cluster_id:
            identity = initialize_log(
                files, directory, identity, InitialClusterState(CLUSTER, {NodeId("n2"): "n2:1"})
            )
        try:
            self._open()
        except CorruptionError:
            if not repairs:
                raise
            execute_repair(
                files,
                directory,
                identity.file_header_ids,
                plan_repair(files, directory, identity),
                SEGMENT_BYTES,
            )
            self.was_repaired = True
            self._open()
        record_incarnation(files, directory, identity, self.opened.wal.incarnation)
        return self.opened

    def _open(self) -> None:
        self.opened = open_storage(
            self.files, self.directory, CLUSTER, NODE, segment_bytes=SEGMENT_BYTES, repeats_hard_state=True
        )

    def vote(self, term: int) -> None:
        self.opened.wal.append_and_sync([make_write(term=term, vote="n2")])
        self.term = term

    def append(self, *sizes_bytes: int) -> None:
        for size_bytes in sizes_bytes:
            new = make_entry(len(self.entries) + 1, b"v" * size_bytes, self.term)
            self.opened.wal.append_and_sync([make_write(new)])
            self.entries.append(new)

    def snapshot(self) -> None:
        last = make_snapshot_meta(len(self.entries), self.entries[-1].term)
        write_entry_snapshot(self.opened.snapshots, last, self.entries, encode_membership(NO_MEMBERS))

    def on(self, contents: Mapping[Path, bytes], seed: int = 0) -> Node:
        """The same node on a disk with ``contents``."""
        files = FaultyFileSystem(seed)
        files.replace_all_files(contents)
        return Node(files, DIRECTORY, self.term, list(self.entries))

    @property
    def disk(self) -> FaultyFileSystem:
        assert isinstance(self.files, FaultyFileSystem)
        return self.files

    @property
    def contents(self) -> dict[Path, bytes]:
        return SimFileSystem.copy_durable_files(self.disk)

    def end(self, tear: TornWriteMode | None) -> None:
        if tear is None:
            self.disk.on_process_death()
        else:
            self.disk.lose_power(tear)
        self.disk.clear_faults()

    def check_intact(self) -> None:
        opened = self.start()
        assert not opened.manifest_problem
        assert opened.recovery.log.hard_state.current_term >= self.term
        assert recover_all_entries(opened)[: len(self.entries)] == self.entries

    def check_keeps_acknowledged_state(self) -> None:
        """Assert that nothing acknowledged is lost, unless a repair has recorded the old log end."""
        opened = self.start(repairs=True)
        log = opened.recovery.log
        assert log.hard_state.current_term >= self.term + self.was_repaired
        if recover_all_entries(opened)[: len(self.entries)] != self.entries:
            assert log.is_repairing
            assert log.log_end_before_repair >= LogEnd.from_entry(self.entries[-1])


def populated_node(*, is_stopped: bool) -> Node:
    """Return a node with two segments.

    Its last vote is in a term without entries, beyond the manifest's initial term limit.
    """
    node = Node()
    node.start()
    node.vote(1)
    node.append(400, 400, 10, 10)
    node.vote(LATE_TERM)
    if is_stopped:
        assert node.opened.wal.close_cleanly()
    return node


def last_segment(contents: Mapping[Path, bytes]) -> Path:
    return max(path for path in contents if path.suffix == ".log")


def without(contents: Mapping[Path, bytes], *paths: Path) -> dict[Path, bytes]:
    return {path: data for path, data in contents.items() if path not in paths}


def sample_offsets(size_bytes: int) -> list[int]:
    """Return all aligned record offsets, and a sample of the other offsets (all at full scale)."""
    others = Random(0).sample(range(size_bytes), min(size_bytes, scaled(200)))
    return sorted({*range(0, size_bytes, 32), *others})


def truncated_logs(node: Node) -> Iterator[dict[Path, bytes]]:
    """A shortened newest segment, a missing one, and no segment at all."""
    contents = node.contents
    last = last_segment(contents)
    yield {**contents, last: contents[last][: len(contents[last].rstrip(b"\0")) * 3 // 4]}
    yield without(contents, last)
    yield without(contents, *(path for path in contents if path.suffix == ".log"))


# -- corruption is detected --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_last_segment_truncated_at_any_offset_is_repaired(is_stopped: bool) -> None:
    node = populated_node(is_stopped=is_stopped)
    contents = node.contents
    last, size_bytes = node.opened.wal.synced_path_and_offset
    for offset in sample_offsets(size_bytes):
        damaged = node.on({**contents, last: contents[last][:offset]})
        damaged.check_keeps_acknowledged_state()
        assert damaged.was_repaired, offset


@pytest.mark.slow
def test_zeroed_log_tail_is_repaired_after_graceful_shutdown() -> None:
    node = populated_node(is_stopped=True)
    contents = node.contents
    last, size_bytes = node.opened.wal.synced_path_and_offset
    for offset in sample_offsets(len(contents[last].rstrip(b"\0"))):
        damaged = node.on({**contents, last: contents[last][:offset] + bytes(size_bytes - offset)})
        damaged.check_keeps_acknowledged_state()
        assert damaged.was_repaired, offset


def test_zeroed_last_batch_goes_undetected_after_crash() -> None:
    """The zeros look like preallocated space. This limitation is documented."""
    node = populated_node(is_stopped=False)
    last, size_bytes = node.opened.wal.synced_path_and_offset
    node.append(10)
    node.end(None)
    node.disk.lose_file_tail(last, size_bytes, leaves_zeros=True)
    assert recover_all_entries(node.start()) == node.entries[:-1]


def test_flipped_bit_that_hides_last_vote_is_repaired() -> None:
    node = populated_node(is_stopped=False)
    last, size_bytes = node.opened.wal.synced_path_and_offset
    for offset in (10, size_bytes - 40, size_bytes - 10):
        damaged = node.on(node.contents)
        damaged.disk.flip_bit_at(last, offset, 0)
        damaged.check_keeps_acknowledged_state()
        assert damaged.was_repaired


@pytest.mark.parametrize("is_stopped", [False, True])
def test_log_with_missing_or_truncated_segments_is_repaired(is_stopped: bool) -> None:
    node = populated_node(is_stopped=is_stopped)
    for contents in truncated_logs(node):
        damaged = node.on(contents)
        damaged.check_keeps_acknowledged_state()
        assert damaged.was_repaired


def test_repair_after_graceful_shutdown_advances_term_by_one_and_records_exact_log_end() -> None:
    node = populated_node(is_stopped=True)
    log = node.on(next(truncated_logs(node))).start(repairs=True).recovery.log
    assert (log.hard_state.current_term, log.log_end_before_repair) == (
        LATE_TERM + 1,
        LogEnd(Term(1), Index(4)),
    )


def test_truncation_after_graceful_shutdown_mid_repair_never_silently_drops_term_or_entries() -> None:
    node = populated_node(is_stopped=True)
    node = node.on(next(truncated_logs(node)))
    node.start(repairs=True).wal.close_cleanly()
    for contents in truncated_logs(node):
        node.on(contents).check_keeps_acknowledged_state()


@pytest.mark.parametrize("is_stopped", [False, True])
def test_stale_segment_from_before_last_startup_or_shutdown_is_repaired(is_stopped: bool) -> None:
    node = populated_node(is_stopped=False)
    last = node.opened.wal.active_segment_path
    older = node.contents[last]
    if not is_stopped:
        node.end(None)
        node.start()
    node.append(10)
    if is_stopped:
        node.opened.wal.close_cleanly()
    assert node.opened.wal.active_segment_path == last
    damaged = node.on({**node.contents, last: older})
    damaged.check_keeps_acknowledged_state()
    assert damaged.was_repaired


def test_truncating_only_preallocated_space_needs_no_repair() -> None:
    node = populated_node(is_stopped=False)
    contents = node.contents
    last, size_bytes = node.opened.wal.synced_path_and_offset
    node.on({**contents, last: contents[last][: size_bytes + 32]}).check_intact()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_losing_any_single_file_never_silently_drops_term_or_entries(is_stopped: bool) -> None:
    """Each file in turn is deleted, truncated, or replaced by a copy from an earlier incarnation."""
    node = Node()
    load_or_create_identity(node.files, DIRECTORY, NODE)
    copies = [node.contents]
    for term in (1, 2, 3):
        node.start()
        node.vote(term)
        node.append(400, 400)
        node.snapshot()
        node.opened.wal.compact_through(Index(len(node.entries) - 2))
        node.append(10)
        copies.append(node.contents)
        if is_stopped:
            node.opened.wal.close_cleanly()
        node.end(None)
    contents = node.contents
    for path, data in contents.items():
        older = [copy[path] for copy in copies[:-1] if path in copy]
        changed = [
            {**contents, path: variant} for variant in (b"", data[: len(data.rstrip(b"\0")) // 2], *older)
        ]
        for damaged in (without(contents, path), *changed):
            other = node.on(damaged)
            try:
                other.check_keeps_acknowledged_state()
            except FatalNodeError:
                assert path == IDENTITY
                assert other.contents == damaged
                assert verify_data_dir(DIRECTORY, other.files)["damage"]


def test_missing_or_corrupt_manifest_is_reported_and_rewritten_at_startup() -> None:
    node = populated_node(is_stopped=False)
    for contents in (without(node.contents, MANIFEST), {**node.contents, MANIFEST: bytes(512)}):
        damaged = node.on(contents)
        report = verify_data_dir(DIRECTORY, damaged.files)
        assert report["damage"] is None
        assert damaged.start().manifest_problem == report["manifest_damage"]
        damaged.end(None)
        damaged.check_intact()


def test_truncated_log_is_unrepairable_without_current_manifest() -> None:
    node = populated_node(is_stopped=False)
    older = node.contents[MANIFEST]
    node.end(None)
    node.start()
    last = node.opened.wal.active_segment_path
    contents = {**node.contents, last: node.contents[last][:700]}
    for damaged in (without(contents, MANIFEST), {**contents, MANIFEST: older}):
        with pytest.raises(UnrepairableLogError):
            node.on(damaged).start(repairs=True)


# -- all readers agree -------------------------------------------------------------------------------------


def test_offline_tools_detect_truncated_log_as_startup_does() -> None:
    node = populated_node(is_stopped=True)
    for contents in truncated_logs(node):
        damaged = node.on(contents)
        with pytest.raises(TruncatedLogError) as raised:
            damaged.start()
        report = verify_data_dir(DIRECTORY, damaged.files)
        assert (report["damage"], report["repairable"]) == (str(raised.value), raised.value.finding)
        assert report["torn_tail"] is None
        with pytest.raises(TruncatedLogError):
            list(dump_wal(DIRECTORY, damaged.files))
        with pytest.raises(TruncatedLogError):
            load_surviving_node_state(damaged.files, DIRECTORY)
        assert damaged.contents == contents


def test_log_truncated_to_its_first_batch_does_not_count_as_empty() -> None:
    node = Node()
    last, size_bytes = node.start().wal.synced_path_and_offset
    node.vote(1)
    node.disk.lose_file_tail(last, size_bytes)
    identity = read_identity(node.files, DIRECTORY)
    assert identity is not None
    assert not has_empty_log(node.files, DIRECTORY, identity)


def test_sole_member_with_truncated_log_fails_to_start_and_suggests_remedies() -> None:
    node = populated_node(is_stopped=True)
    node = node.on(next(truncated_logs(node)))
    identity = read_identity(node.files, DIRECTORY)
    assert identity is not None
    write_identity(node.files, DIRECTORY, replace(identity, contacts={}))
    with pytest.raises(UnrepairableLogError, match="no other voter"):
        node.start(repairs=True)
    with pytest.raises(CorruptionError, match=r"only member, restore a backup .* --allow-shortened-log"):
        node.start()


def test_scrub_reports_truncated_or_missing_segment_manifest_and_identity() -> None:
    def corrupt_paths(node: Node) -> list[Path]:
        steps = scrub(node.files, node.opened.snapshots, node.opened.wal.synced_path_and_offset)
        return [step.path for step in steps if isinstance(step, CorruptFileReport)]

    last, size_bytes = populated_node(is_stopped=False).opened.wal.synced_path_and_offset
    for path in (last, MANIFEST, IDENTITY):
        node = populated_node(is_stopped=False)
        assert corrupt_paths(node) == []
        node.disk.lose_file_tail(path, size_bytes - 32 if path == last else 100)
        assert corrupt_paths(node) == [path]
        node.files.unlink(path)
        assert corrupt_paths(node) == [path]


# -- crashes are not mistaken for corruption ---------------------------------------------------------------


def run_workload(node: Node) -> None:
    """Run every operation that writes the manifest or changes a segment's size."""
    node.start()
    node.vote(1)
    node.append(400, 400, 6_000, 10)
    node.vote(LATE_TERM)
    node.snapshot()
    node.opened.wal.compact_through(Index(3))
    node.opened.wal.close_cleanly()
    node.start()
    node.append(700)
    node.opened.wal.close_cleanly()


def run_workload_on_full_disk(node: Node) -> None:
    """Run a workload in which startup has no space to copy a segment, and writes must wait for space."""

    def free_space() -> bool:
        node.disk.fill_disk(node.disk.free_bytes + 700)
        return True

    node.start()
    node.vote(1)
    for is_graceful in (False, True):
        node.append(1_200)
        if is_graceful:
            node.opened.wal.close_cleanly()
        else:
            node.opened.wal.close()
        node.disk.fill_disk(700)
        pytest.MonkeyPatch().setattr(node.start().wal, "wait_for_space", free_space)
        node.append(900)
    node.disk.fill_disk(0)
    assert node.opened.wal.close_cleanly()


def interrupted(script: Callable[[Node], object], make: Callable[[int], Node]) -> Iterator[Node]:
    """Yield a node from ``make`` for each file system call at which ``script`` can be interrupted."""
    for calls in count():
        node = make(calls)
        node.disk.calls_until_power_cut = calls
        with suppress(PowerCut):
            script(node)
            return
        yield node


def new_node(seed: int) -> Node:
    return Node(FaultyFileSystem(seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "script", [run_workload, pytest.param(run_workload_on_full_disk, marks=pytest.mark.deep)]
)
@pytest.mark.parametrize(
    "tear",
    [
        TornWriteMode.RANDOM_SECTORS_AND_TRUNCATED,
        *(
            pytest.param(mode, marks=pytest.mark.deep)
            for mode in CRASH_MODES
            if mode is not TornWriteMode.RANDOM_SECTORS_AND_TRUNCATED
        ),
    ],
)
def test_crash_at_any_file_system_call_leaves_log_intact(
    script: Callable[[Node], None], tear: TornWriteMode | None
) -> None:
    for node in interrupted(script, new_node):
        node.end(tear)
        node.check_intact()


@pytest.mark.deep
@pytest.mark.parametrize(("script", "is_full"), [(run_workload, False), (run_workload_on_full_disk, True)])
@pytest.mark.parametrize("first", [None, TornWriteMode.RANDOM_SECTORS])
def test_second_crash_during_recovery_leaves_log_intact(
    script: Callable[[Node], None], is_full: bool, first: TornWriteMode | None
) -> None:
    def start(node: Node) -> None:
        if is_full:
            node.disk.fill_disk(700)
        with suppress(FatalNodeError):
            node.start()

    for calls, _ in enumerate(interrupted(script, new_node)):

        def crashed(seed: int, calls: int = calls) -> Node:
            node = new_node(seed)
            node.disk.calls_until_power_cut = calls
            with suppress(PowerCut):
                script(node)
            node.end(first)
            return node

        for node in interrupted(start, crashed):
            node.end(node.disk.random.choice(list(TornWriteMode)))
            node.check_intact()


@pytest.mark.slow
@pytest.mark.parametrize("call", ["write", "sync"])
@pytest.mark.parametrize("restarts", [False, True])
def test_failure_of_any_write_or_sync_leaves_log_intact(call: str, restarts: bool) -> None:
    """After a failed sync, a restart reads data from the page cache that a power cut then discards."""
    complete = Node()
    run_workload(complete)
    for number in range(1, getattr(complete.disk, f"{call}s") + 1):
        node = new_node(number)
        setattr(node.disk, f"fail_{call}_at", number)
        with suppress(FatalNodeError):
            run_workload(node)
        if restarts:
            node.end(None)
            node.check_intact()
        node.end(TornWriteMode.LOST)
        node.check_intact()


@pytest.mark.deep
@pytest.mark.parametrize("script", [run_workload, run_workload_on_full_disk])
@pytest.mark.parametrize("tear", TornWriteMode)
def test_truncation_after_crash_never_silently_drops_term_or_entries(
    script: Callable[[Node], None], tear: TornWriteMode
) -> None:
    for node in interrupted(script, new_node):
        node.end(tear)
        if node.entries:
            for contents in truncated_logs(node):
                node.on(contents).check_keeps_acknowledged_state()


@pytest.mark.slow
@pytest.mark.parametrize("tear", TornWriteMode)
def test_crash_during_repair_still_advances_term_and_never_silently_drops_entries(
    tear: TornWriteMode,
) -> None:
    whole = populated_node(is_stopped=tear is TornWriteMode.LOST)
    for contents in truncated_logs(whole):
        for node in interrupted(lambda node: node.start(repairs=True), lambda seed: whole.on(contents, seed)):  # noqa: B023
            node.end(tear)
            node.check_keeps_acknowledged_state()
            assert node.opened.recovery.log.hard_state.current_term > LATE_TERM


# -- costs, and real files ---------------------------------------------------------------------------------


def test_append_and_vote_need_one_fsync_each_while_term_is_within_manifest_term_bound() -> None:
    node = Node()
    node.start()
    before = node.disk.sync_calls
    node.vote(MANIFEST_TERM_HEADROOM)
    node.append(10, 10)
    assert node.disk.sync_calls == before + 3


def test_segment_preallocation_is_trimmed_on_rotation_and_graceful_shutdown(tmp_path: Path) -> None:
    node = Node(OsFileSystem(), tmp_path)
    wal = node.start().wal
    first = wal.active_segment_path
    node.vote(1)
    node.append(400)
    assert first.stat().st_size > SEGMENT_BYTES
    _, size_bytes = wal.synced_path_and_offset
    node.append(6_000)
    assert first.stat().st_size == size_bytes + 32
    wal.close()
    node.check_intact()
    last, size_bytes = node.opened.wal.synced_path_and_offset
    assert node.opened.wal.close_cleanly()
    assert last.stat().st_size == size_bytes
    node.check_intact()
    node.opened.wal.close()
