"""Tests that claims have the same results and budget charges as in 0.4.0. Otherwise, replicas diverge."""

from __future__ import annotations

from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT, SCAN_PAGE_ROWS, BudgetExceeded, WorkBudget
from raftkv.state_machine.commands.operations import (
    CLAIM_SUFFIX,
    Claim,
    Delete,
    DeleteRange,
    Operation,
    Put,
    Txn,
)
from raftkv.state_machine.engine.overlay import TxnOverlay
from raftkv.state_machine.engine.txn import TxnExecutor, TxnFailed
from raftkv.state_machine.store.lease import LeaseTable
from raftkv.state_machine.store.row import Item, unpack_item
from raftkv.state_machine.store.slices import Sliced
from raftkv.state_machine.store.store import Store
from tests.support.scale import scaled

LEASE = 1

# Some keys sort between another key and its marker.
SUFFIXES = (*[b""] * 8, *[CLAIM_SUFFIX] * 4, b"-", b"-/claim", b"/a", b"/claim/claim", b"/z")


class ReleasedTxnExecutor(TxnExecutor):
    """An executor with the claim scan of 0.4.0. Never change it."""

    def _find_unclaimed_key(self, claim: Claim) -> Sliced[tuple[bytes, Item] | None]:
        for page in self._iter_pages_metered(claim.start, claim.end):
            for key, row in page:
                self._budget.spend(3)
                if key.endswith(CLAIM_SUFFIX):
                    continue
                marker_key = key + CLAIM_SUFFIX
                is_claimed = self._overlay.get_row(marker_key) is not None
                if is_claimed or key.startswith((claim.waiter_prefix, claim.receipt_prefix)):
                    continue
                if claim.end is None or marker_key < claim.end:
                    return key, unpack_item(row)
            yield from self._budget.maybe_yield(uncharged_steps=SCAN_PAGE_ROWS)
        return None


def draw_key(random: Random) -> bytes:
    prefix = random.choice((*[b"q/"] * 8, b"q/z", b"q/waiting/", b"q/handed/"))
    return b"%b%02d%b" % (prefix, random.randrange(40), random.choice(SUFFIXES))


def draw_txn(random: Random, *, may_nest: bool = True) -> Txn:
    operations = list[Operation]()
    for _ in range(random.randint(1, 6)):
        key = draw_key(random)
        choices: list[Operation] = [
            *[Claim(b"q/", b"q0", LEASE)] * 5,
            Claim(b"q/", key, LEASE),
            Claim(key, None, LEASE),
            Claim(b"q/", b"q0", LEASE, b"worker"),
            Claim(b"q/", b"q0"),
            Put(key, b"new"),
            Delete(key),
            DeleteRange(key[:3], key),
        ]
        if may_nest:
            choices.append(draw_txn(random, may_nest=False))
        operation = random.choice(choices)
        operations += [operation] * (random.choice((1, 2, 12)) if isinstance(operation, Claim) else 1)
    return Txn([], operations, [])


def execute(executor_class: type[TxnExecutor], store: Store, txn: Txn, limit: int) -> tuple[Any, ...]:
    """Return the remaining steps and bytes, the result and the changes, without committing them."""
    leases = LeaseTable()
    leases.grant(1000, 0, lease_id=LEASE)
    budget = WorkBudget(limit)
    executor = executor_class(store, leases, 0, budget)
    slices = executor.execute(txn)
    try:
        while True:
            next(slices)
    except (StopIteration, BudgetExceeded, TxnFailed) as end:
        changes = list(executor._overlay.rows.items())
        return budget.remaining_steps, budget.remaining_bytes, type(end), end.args, changes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_random_claims_have_results_and_charges_of_released_scan(seed: int) -> None:
    random = Random(seed)
    for _ in range(30):
        store = Store()
        store.put(b"q/waiting/worker", b"", None)
        for _ in range(random.choice((5, 40, 150))):
            key = draw_key(random)
            store.put(key, b"job", None)
            if random.random() < 0.4:
                store.put(key + CLAIM_SUFFIX, b"", None)
        txn = draw_txn(random)
        expected = execute(ReleasedTxnExecutor, store, txn, DEFAULT_WORK_LIMIT)
        assert execute(TxnExecutor, store, txn, DEFAULT_WORK_LIMIT) == expected

        # What remains of an exceeded budget matters too, because the commands of a batch share it.
        for _ in range(2):
            limit = random.randint(0, DEFAULT_WORK_LIMIT - expected[0])
            assert execute(TxnExecutor, store, txn, limit) == execute(ReleasedTxnExecutor, store, txn, limit)


def test_repeated_claim_scans_its_range_once() -> None:
    store = Store()
    for number in range(20):
        store.put(b"q/%02d" % number, b"job", None)
    with patch.object(TxnOverlay, "iter_pages", autospec=True, side_effect=TxnOverlay.iter_pages) as scan:
        execute(TxnExecutor, store, Txn([], [Claim(b"q/", b"q0", LEASE)] * 16, []), DEFAULT_WORK_LIMIT)
    assert scan.call_count == 1
