"""Model test for the WAL under random writes, overwrites, crashes, kills and disk faults.

After every startup, all acknowledged batches must be present, in order. An in-flight batch must be either
complete or absent.
"""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from raftkv.consensus.types import Entry, EntryKind, HardState, Index, NodeId, StorageWrite, Term
from raftkv.errors import FatalNodeError
from raftkv.storage.bootstrap import InitialClusterState, initialize_log, load_or_create_identity
from raftkv.storage.inspect import verify_data_dir
from raftkv.storage.recovery import RecoveredLog, WalRecoveryState, recover_wal
from raftkv.storage.segment import OwningNode
from raftkv.storage.wal import Wal
from tests.support.scale import examples
from tests.support.storage.faulty_files import FaultyFileSystem, TornWriteMode
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, apply_writes

VALUES = st.one_of(
    st.binary(max_size=64),
    st.builds(lambda zeros, tail: bytes(zeros) + tail, st.integers(0, 1600), st.binary(max_size=4)),
    st.integers(0, 255).map(lambda b: bytes((b,)) * 1100),
)
VOTES = st.none() | st.builds(HardState, st.integers(1, 99).map(Term), st.none() | st.just(NodeId("n2")))


class WalModel(RuleBasedStateMachine):
    @initialize(seed=st.integers(0, 2**32), segment_bytes=st.sampled_from([600, 3000, 1 << 20]))
    def begin(self, seed: int, segment_bytes: int) -> None:
        self.files = FaultyFileSystem(seed)
        self.segment_bytes = segment_bytes
        self.acknowledged = RecoveredLog()
        self.under_way: RecoveredLog | None = None  # with the batch that was written but not acknowledged
        identity = load_or_create_identity(self.files, DIRECTORY, NODE)
        initialize_log(self.files, DIRECTORY, identity, InitialClusterState(CLUSTER, {NodeId("n2"): "n2:1"}))
        self.incarnation = recover_wal(self.files, DIRECTORY, OwningNode(CLUSTER, NODE)).incarnation
        self.start()

    def open(self) -> tuple[Wal, WalRecoveryState]:
        """Open the log with a manifest, as a node does."""
        owner = OwningNode(CLUSTER, NODE)
        recovery = recover_wal(self.files, DIRECTORY, owner)
        return Wal.open_for_append(self.files, DIRECTORY, owner, recovery, self.segment_bytes), recovery

    def start(self) -> None:
        report = verify_data_dir(DIRECTORY, self.files)
        assert report["damage"] is None
        self.wal: Wal | None
        self.wal, recovered = self.open()
        assert recovered.log in ([self.acknowledged] + [self.under_way] * (self.under_way is not None))
        assert self.wal.incarnation == self.incarnation + 1
        assert recovered.torn_tail_bytes == report["torn_tail_bytes"]
        self.acknowledged = recovered.log
        self.under_way = None
        self.incarnation = self.wal.incarnation

    def a_write(self, data: st.DataObject, model: RecoveredLog) -> StorageWrite:
        last = len(model.entries)
        first = data.draw(st.integers(max(1, last - 2), last + 1), label="first index")
        values = data.draw(st.lists(VALUES, max_size=4), label="values")
        entries = tuple(
            Entry(Index(first + n), Term(first + n), EntryKind(n % 2), n, value)
            for n, value in enumerate(values)
        )
        return StorageWrite(data.draw(VOTES, label="hard state"), entries)

    def a_batch(self, data: st.DataObject) -> tuple[list[StorageWrite], RecoveredLog]:
        writes: list[StorageWrite] = []
        model = self.acknowledged
        for _ in range(data.draw(st.integers(1, 3), label="writes")):
            writes.append(self.a_write(data, model))
            model = apply_writes(model, writes[-1:])
        return writes, model

    @precondition(lambda self: self.wal is not None)
    @rule(data=st.data())
    def commit(self, data: st.DataObject) -> None:
        assert self.wal is not None
        writes, model = self.a_batch(data)
        self.wal.append_and_sync(writes)
        self.acknowledged = model

    @precondition(lambda self: self.wal is not None)
    @rule(data=st.data(), fails=st.sampled_from(["fail_write_at", "fail_sync_at"]), after=st.integers(1, 2))
    def commit_on_a_failing_disk(self, data: st.DataObject, fails: str, after: int) -> None:
        assert self.wal is not None
        writes, model = self.a_batch(data)
        done = self.files.writes if fails == "fail_write_at" else self.files.syncs
        setattr(self.files, fails, done + after)
        try:
            self.wal.append_and_sync(writes)
        except FatalNodeError:
            self.under_way = model
            self.wal = None
        else:
            self.files.fail_write_at = self.files.fail_sync_at = -1
            self.acknowledged = model

    @precondition(lambda self: self.wal is not None)
    @rule(data=st.data(), tear=st.sampled_from(TornWriteMode))
    def lose_power_while_writing(self, data: st.DataObject, tear: TornWriteMode) -> None:
        assert self.wal is not None
        writes, self.under_way = self.a_batch(data)
        self.wal.append(writes)
        self.files.lose_power(tear)
        self.start()

    @rule(tear=st.sampled_from(TornWriteMode))
    def lose_power(self, tear: TornWriteMode) -> None:
        self.files.lose_power(tear)
        self.start()

    @rule()
    def kill(self) -> None:
        self.files.on_process_death()
        self.start()

    @rule(
        fails=st.sampled_from(["fail_write_at", "fail_sync_at"]),
        tear=st.none() | st.sampled_from(TornWriteMode),
    )
    def fail_to_start(self, fails: str, tear: TornWriteMode | None) -> None:
        self.files.on_process_death()
        setattr(self.files, fails, 1)
        with pytest.raises(FatalNodeError, match="writing a new segment failed"):
            self.open()
        self.files.on_process_death() if tear is None else self.files.lose_power(tear)
        self.start()


WalModel.TestCase.settings = examples(40, stateful_step_count=25)
TestWalModel = WalModel.TestCase
