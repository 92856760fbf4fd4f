"""Model test for the log and snapshots under overwrites, compaction, installs, crashes and corruption.

After every startup, the snapshot and the log together must contain every acknowledged entry, in order. An
in-flight write must be either complete or absent.
"""

from collections.abc import Callable
from contextlib import suppress
from random import Random

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from raftkv.consensus.types import Entry, HardState, Index, NodeId, SnapshotMeta, StorageWrite, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.storage.identity import NodeIdentity, write_identity
from raftkv.storage.inspect import verify_data_dir
from raftkv.storage.recovery import NO_HARD_STATE
from tests.support.scale import examples
from tests.support.storage.machine import open_sample_storage, recover_all_entries, write_entry_snapshot
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, make_entry

SIZES = st.sampled_from([1, 1, 200, 700])
TEARS = st.sampled_from(TornWriteMode)


class StorageModel(RuleBasedStateMachine):
    @initialize(seed=st.integers(0, 2**32), segment_bytes=st.sampled_from([600, 2000]))
    def begin(self, seed: int, segment_bytes: int) -> None:
        self.files = SimFileSystem(Random(seed))
        self.segment_bytes = segment_bytes
        self.hard_state = NO_HARD_STATE
        self.entries: list[Entry] = []  # acknowledged entries
        self.final = 0  # committed up to here: never replaced
        write_identity(self.files, DIRECTORY, NodeIdentity(NODE, "a" * 16, CLUSTER))
        self.start([])

    def start(self, in_flight: list[tuple[HardState, list[Entry]]]) -> None:
        """Start, and assert that the state is the acknowledged state or one of ``in_flight``."""
        report = verify_data_dir(DIRECTORY, self.files)
        assert report["damage"] is None, report["damage"]
        self.opened = open_sample_storage(self.files, self.segment_bytes)
        self.wal = self.opened.wal
        recovered = self.opened.recovery.log.hard_state, recover_all_entries(self.opened)
        assert recovered in [(self.hard_state, self.entries), *in_flight]
        self.hard_state, self.entries = recovered
        covered = self.opened.snapshot.index if self.opened.snapshot else 0
        self.final = max(covered, min(self.final, len(self.entries)))

    def crash(self, tear: TornWriteMode | None, in_flight: list[tuple[HardState, list[Entry]]]) -> None:
        self.files.on_process_death() if tear is None else self.files.lose_power(tear)
        self.start(in_flight)

    def some_entries(
        self, data: st.DataObject, entries: list[Entry]
    ) -> tuple[HardState, list[Entry], StorageWrite]:
        """Draw a write and its resulting state. Overwriting a suffix always uses a later term."""
        first = data.draw(st.integers(max(self.final, len(entries) - 3) + 1, len(entries) + 1), label="first")
        term = Term(self.hard_state.current_term + (first <= len(entries)))
        sizes = data.draw(st.lists(SIZES, max_size=4), label="sizes")
        new = [make_entry(first + n, bytes(size), max(1, term)) for n, size in enumerate(sizes)]
        after = [*entries[: first - 1], *new] if new else entries
        vote = data.draw(st.sampled_from([None, None, NodeId("n2")]), label="vote")
        hard_state = HardState(Term(max(1, term)), vote)
        return hard_state, after, StorageWrite(hard_state, tuple(new))

    @rule(data=st.data())
    def commit(self, data: st.DataObject) -> None:
        self.hard_state, self.entries, write = self.some_entries(data, self.entries)
        self.wal.append_and_sync([write])

    def meta(self, entries: list[Entry], index: int) -> SnapshotMeta:
        last = entries[index - 1]
        return SnapshotMeta(last.index, last.term, last.time_ms)

    def snapshot_of(self, data: st.DataObject, entries: list[Entry]) -> None:
        """Take a snapshot, and treat the entries that it covers as committed."""
        index = data.draw(st.integers(max(1, self.final), len(entries)), label="index")
        self.final = index
        write_entry_snapshot(self.opened.snapshots, self.meta(entries, index), entries[:index])
        self.opened.snapshots.remove_all_but_newest(2)

    @precondition(lambda self: self.entries)
    @rule(data=st.data())
    def snapshot(self, data: st.DataObject) -> None:
        self.snapshot_of(data, self.entries)

    @rule(data=st.data(), newest=st.booleans())
    def drop(self, data: st.DataObject, newest: bool) -> None:
        metas = self.opened.snapshots.list_metadata()
        covered = 0 if not metas else metas[0].index if newest else metas[-1].index
        self.wal.compact_through(Index(data.draw(st.integers(0, covered), label="index")))

    @rule(data=st.data(), more=st.integers(0, 3), same=st.booleans())
    def install(self, data: st.DataObject, more: int, same: bool) -> None:
        hard_state, entries, work = self.an_install(data, more, same)
        work()
        self.hard_state = hard_state
        self.entries = entries
        self.final = len(entries)

    def an_install(
        self, data: st.DataObject, more: int, same: bool
    ) -> tuple[HardState, list[Entry], Callable[[], None]]:
        """Draw a leader's snapshot, which matches the local entries or diverges at some index."""
        if same and len(self.entries) > self.final:
            at = data.draw(st.integers(self.final + 1, len(self.entries)), label="at")
            entries = self.entries
            covered = self.entries[:at]
            hard_state = self.hard_state
        else:
            term = Term(self.hard_state.current_term + 1)
            kept = data.draw(st.integers(self.final, len(self.entries)), label="kept")
            new = [make_entry(kept + 1 + n, b"leader's", term) for n in range(more + 1)]
            entries = covered = [*self.entries[:kept], *new]
            hard_state = HardState(term, None)
        boundary = self.meta(covered, len(covered))

        def work() -> None:
            write_entry_snapshot(self.opened.snapshots, boundary, covered)
            self.opened.snapshots.remove_all_but_newest(2)
            self.wal.append_and_sync([StorageWrite(hard_state, (), boundary)])

        return hard_state, entries, work

    @rule(data=st.data(), calls=st.integers(0, 25), tear=TEARS, more=st.integers(0, 3), same=st.booleans())
    def lose_power_while_installing(
        self, data: st.DataObject, calls: int, tear: TornWriteMode, more: int, same: bool
    ) -> None:
        hard_state, entries, work = self.an_install(data, more, same)
        self.files.calls_until_power_cut = calls
        done = False
        with suppress(PowerCut):
            work()
            done = True
        if done:
            self.hard_state = hard_state
            self.entries = entries
        self.crash(tear, [(hard_state, entries)])

    @rule(data=st.data(), tear=TEARS)
    def lose_power_while_writing(self, data: st.DataObject, tear: TornWriteMode) -> None:
        hard_state, after, write = self.some_entries(data, self.entries)
        self.wal.append([write])
        self.crash(tear, [(hard_state, after)])

    @rule(data=st.data(), tear=TEARS, calls=st.integers(0, 25))
    def lose_power_while_a_snapshot_is_ahead_of_the_log(
        self, data: st.DataObject, tear: TornWriteMode, calls: int
    ) -> None:
        """The state machine has applied entries that are durable on a majority, but not yet locally."""
        hard_state, after, write = self.some_entries(data, self.entries)
        if not after:
            return
        self.wal.append([write])
        self.files.calls_until_power_cut = calls
        with suppress(PowerCut):
            self.snapshot_of(data, after)
        in_flight = [(hard_state, after)]
        if self.final:
            covered = after[: self.final]
            raised = HardState(covered[-1].term, None)
            ours = self.hard_state if self.hard_state.current_term >= raised.current_term else raised
            in_flight.append((ours, self.entries if self.entries[: self.final] == covered else covered))
        self.crash(tear, in_flight)

    @precondition(lambda self: self.entries)
    @rule(data=st.data(), calls=st.integers(0, 40), tear=TEARS)
    def lose_power_while_a_snapshot_is_taken_and_segments_go(
        self, data: st.DataObject, calls: int, tear: TornWriteMode
    ) -> None:
        self.files.calls_until_power_cut = calls
        with suppress(PowerCut):
            self.snapshot_of(data, self.entries)
            self.wal.compact_through(self.opened.snapshots.list_metadata()[-1].index)
        self.crash(tear, [])

    @rule(calls=st.integers(0, 12), tear=TEARS)
    def lose_power_while_starting(self, calls: int, tear: TornWriteMode) -> None:
        self.files.on_process_death()
        self.files.calls_until_power_cut = calls
        with suppress(PowerCut):
            open_sample_storage(self.files, self.segment_bytes)
        self.crash(tear, [])

    @rule(calls=st.integers(0, 5), tear=st.none() | TEARS)
    def lose_power_while_stopping(self, calls: int, tear: TornWriteMode | None) -> None:
        self.files.calls_until_power_cut = calls
        with suppress(PowerCut):
            self.wal.close_cleanly()
        self.crash(tear, [])

    @rule(tear=st.none() | TEARS)
    def end(self, tear: TornWriteMode | None) -> None:
        self.crash(tear, [])

    @precondition(lambda self: self.opened.snapshots.list_paths())
    @rule(data=st.data())
    def damage_the_newest(self, data: st.DataObject) -> None:
        """Startup must fall back to the older snapshot if that reaches the log, and fail otherwise."""
        self.files.on_process_death()
        path, *older = self.opened.snapshots.list_paths()
        intact = self.files.read(path)
        at = data.draw(st.integers(0, len(intact) - 1), label="at")
        self.files.put_durable_file(path, intact[:at] + bytes((intact[at] ^ 1,)) + intact[at + 1 :])
        begins = verify_data_dir(DIRECTORY, self.files)["log"]["begins_after_index"]
        covered = self.opened.snapshots.open_path(older[0]).meta.index if older else 0
        if begins <= covered:
            self.start([])
            assert self.opened.quarantine_reasons
            return
        with pytest.raises(FatalNodeError, match=f"^{path}: corrupt at byte "):
            open_sample_storage(self.files, self.segment_bytes)
        self.files.put_durable_file(path, intact)
        self.start([])


StorageModel.TestCase.settings = examples(50, stateful_step_count=20)
TestStorageModel = StorageModel.TestCase
