"""The search for the key that a ``Claim`` takes.

A queue's running jobs come first in its range, so each claim has to skip them. If they fill a page, it jumps
over them (``store/claimed_runs.py``). A transaction that repeats a claim, to take several jobs, resumes the
scan.

NB: Every claim is still charged as if it had scanned from the start, row by row. The charges decide whether
a command is applied, so they must be the same on every replica, and whenever a log is replayed.
"""

from collections.abc import Iterator
from itertools import chain

from raftkv.state_machine.commands.cost import (
    ROW_FETCH_COST,
    ROW_VISIT_COST,
    SCAN_PAGE_ROWS,
    WorkBudget,
    uncommitted_changes_scan_cost,
)
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX, Claim
from raftkv.state_machine.engine.overlay import ScanPage, TxnOverlay
from raftkv.state_machine.store.row import Item, unpack_item
from raftkv.state_machine.store.slices import Sliced

_COST_PER_ROW = ROW_VISIT_COST + ROW_FETCH_COST


class ClaimScan:
    """A scan of a claim's range, which may be resumed if the only change since was to claim its last key."""

    def __init__(self, claim: Claim, overlay: TxnOverlay, budget: WorkBudget) -> None:
        self.claim = claim
        # Whether ``find_unclaimed_key`` may be called again.
        self.is_resumable = False
        self._overlay = overlay
        self._budget = budget
        self._pages: Iterator[ScanPage] | None = None
        self._rest_of_page: ScanPage = []
        # The rows that a new scan would visit before ``_rest_of_page``.
        self._passed_row_count = 0

    def find_unclaimed_key(self) -> Sliced[tuple[bytes, Item] | None]:
        """Return the key and item of the first unclaimed job whose marker key would also be in the range."""
        claim = self.claim
        budget = self._budget
        self.is_resumable = False
        budget.spend(uncommitted_changes_scan_cost(len(self._overlay)))
        if self._pages is None:
            pages = self._pages = self._overlay.iter_pages(claim.start, claim.end)
        else:
            pages = chain([self._rest_of_page], self._pages)
            yield from self._charge_unvisited_rows(self._passed_row_count)
        # A jump only pays if many jobs are running. None means that this search has made its jump.
        jump_at_row_count: int | None = self._passed_row_count + SCAN_PAGE_ROWS
        while (page := next(pages, None)) is not None:
            index = self._find_in_page(page)
            visited_count = len(page) if index is None else index + 1
            budget.spend_on_rows(visited_count, _COST_PER_ROW)
            self._passed_row_count += visited_count
            if index is not None:
                key, row = page[index]
                rest = page[visited_count:]
                # The scan won't see the new marker, so that must sort before all remaining rows.
                if rest and key + CLAIM_SUFFIX < rest[0][0] and not claim.uses_waiters:
                    self.is_resumable = True
                    self._rest_of_page = rest
                    self._passed_row_count += 1
                return key, unpack_item(row)
            yield from budget.maybe_yield(uncharged_steps=SCAN_PAGE_ROWS)
            if jump_at_row_count is not None and self._passed_row_count >= jump_at_row_count:
                jump_at_row_count = None
                pages = self._pages = yield from self._jump_over_running_jobs(page[-1][0] + b"\0")
        return None

    def _jump_over_running_jobs(self, start: bytes) -> Sliced[Iterator[ScanPage]]:
        """Return the pages that follow the running jobs at ``start``, and charge for the rows in between."""
        position = yield from self._overlay.skip_running_jobs(start, self.claim.end)
        skipped_count = yield from self._overlay.count_keys(start, position)
        yield from self._charge_unvisited_rows(skipped_count)
        self._passed_row_count += skipped_count
        return self._overlay.iter_pages(position, self.claim.end)

    def _charge_unvisited_rows(self, row_count: int) -> Sliced[None]:
        self._budget.spend_on_rows(row_count, _COST_PER_ROW)
        # These rows took no time, so they don't count towards the slice.
        yield from self._budget.maybe_yield(uncharged_steps=-row_count * _COST_PER_ROW)

    def _find_in_page(self, page: ScanPage) -> int | None:
        """Return the index of the first key that can be claimed."""
        claim = self.claim
        rows = dict(page)
        for index, key in enumerate(rows):
            marker_key = key + CLAIM_SUFFIX
            # Most markers are in the same page as their key, which is cheaper to search than the store.
            if marker_key in rows or key.endswith(CLAIM_SUFFIX):
                continue
            is_claimed = self._overlay.get_row(marker_key) is not None
            if is_claimed or key.startswith((claim.waiter_prefix, claim.receipt_prefix)):
                continue
            if claim.end is None or marker_key < claim.end:
                return index
        return None
