"""Tests for ``BatchDeduplicator``: batches apply at most once, and are dropped only if abandoned or stale."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.commands.commands import BatchDeduplicator, BatchId

BATCHES = st.builds(
    BatchId,
    node=st.sampled_from(["n1", "n2"]),
    incarnation=st.integers(-1, 3),
    seq=st.integers(-1, 6),
    low_watermark=st.integers(-1, 7),
)


class NaiveDeduplicator:
    """A naive model of the deduplication rules that never discards anything."""

    def __init__(self) -> None:
        self.seen: list[BatchId] = []
        self.applied: set[tuple[str, int, int]] = set()

    def admit(self, batch: BatchId) -> bool:
        origin = (batch.node, batch.incarnation)
        newest = max((b.incarnation for b in self.seen if b.node == batch.node), default=batch.incarnation)
        admitted = [b for b in self.seen if (b.node, b.incarnation) == origin and self._is_applied(b)]
        low = max((b.low_watermark for b in admitted), default=1)
        self.seen.append(batch)
        if batch.incarnation < newest or batch.seq < max(low, 1) or (*origin, batch.seq) in self.applied:
            return False
        self.applied.add((*origin, batch.seq))
        return True

    def _is_applied(self, batch: BatchId) -> bool:
        return (batch.node, batch.incarnation, batch.seq) in self.applied


@given(st.lists(BATCHES, max_size=40))
def test_batch_deduplicator_matches_naive_model(batches: list[BatchId]) -> None:
    sessions = BatchDeduplicator()
    model = NaiveDeduplicator()
    names: dict[tuple[str, int, int], BatchId] = {}  # copies of a batch have the same low watermark
    for given_batch in batches:
        name = (given_batch.node, given_batch.incarnation, given_batch.seq)
        batch = names.setdefault(name, given_batch)
        assert sessions.record_if_new(batch) == model.admit(batch), batch


class Node:
    """Creates batch IDs like a replica: the low watermark is the oldest pending sequence number."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.next_seq = 1
        self.open: dict[int, BatchId] = {}

    def encode_batch(self) -> BatchId:
        seq, self.next_seq = self.next_seq, self.next_seq + 1
        batch = self.open[seq] = BatchId("n1", 1, seq, min(self.open, default=seq))
        return batch


@pytest.mark.slow
@given(rng=st.randoms(use_true_random=False), given_up=st.booleans())
def test_reordered_duplicate_batches_apply_exactly_once_unless_abandoned(
    rng: random.Random, given_up: bool
) -> None:
    sessions = BatchDeduplicator()
    node = Node(rng)
    in_flight: list[BatchId] = []  # copies, as leaders may hold them
    applied: list[int] = []
    abandoned: set[int] = set()
    for _ in range(rng.randrange(200)):
        if rng.random() < 0.5 and len(node.open) < 4:
            batch = node.encode_batch()
            in_flight += [batch] * rng.randint(1, 3)
        elif node.open and given_up and rng.random() < 0.1:
            abandoned.add(node.open.pop(rng.choice(sorted(node.open))).seq)
        elif in_flight:
            batch = in_flight.pop(rng.randrange(len(in_flight)))
            is_open = batch.seq in node.open
            admitted = sessions.record_if_new(batch)
            if admitted:
                applied.append(batch.seq)
                node.open.pop(batch.seq, None)
            assert admitted or not is_open, "an open batch that was not applied before was dropped"
    for batch in in_flight:
        if sessions.record_if_new(batch):
            applied.append(batch.seq)
    assert len(applied) == len(set(applied)), "applied twice"
    assert set(range(1, node.next_seq)) - abandoned <= set(applied), "lost"


@given(st.randoms(use_true_random=False))
def test_session_stores_no_sequence_numbers_below_low_watermark(rng: random.Random) -> None:
    sessions = BatchDeduplicator()
    node = Node(rng)
    for _ in range(300):
        if len(node.open) < 4:
            node.encode_batch()
        seq = rng.choice(sorted(node.open))
        batch = node.open.pop(seq)
        sessions.record_if_new(batch)
        sessions.record_if_new(batch)
        (row,) = sessions._sessions.values()
        assert len(row.applied_seqs) <= node.next_seq - row.low_watermark
        assert all(seq >= row.low_watermark for seq in row.applied_seqs)


def test_in_order_batches_leave_only_latest_sequence_number_stored() -> None:
    sessions = BatchDeduplicator()
    for incarnation in (1, 2):
        for seq in range(1, 1001):
            assert sessions.record_if_new(BatchId("n1", incarnation, seq, seq))
    (row,) = sessions._sessions.values()
    assert (row.incarnation, row.low_watermark, row.applied_seqs) == (2, 1000, {1000})


def test_batches_from_older_incarnation_of_same_node_are_dropped() -> None:
    sessions = BatchDeduplicator()
    assert sessions.record_if_new(BatchId("n1", 1, 1, 1))
    assert sessions.record_if_new(BatchId("n1", 3, 1, 1))
    assert not sessions.record_if_new(BatchId("n1", 1, 2, 1))
    assert not sessions.record_if_new(BatchId("n1", 2, 1, 1)), "older, though it was never seen"
    assert not sessions.record_if_new(BatchId("n1", 3, 1, 1))
    assert sessions.record_if_new(BatchId("n2", 1, 1, 1)), "lives are each node's own"


def test_late_batch_below_low_watermark_is_dropped() -> None:
    sessions = BatchDeduplicator()
    assert sessions.record_if_new(BatchId("n1", 1, 5, 4))
    assert not sessions.record_if_new(BatchId("n1", 1, 3, 1))
    assert sessions.record_if_new(BatchId("n1", 1, 4, 3))
