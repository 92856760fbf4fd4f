"""Tests that the fast paths of reads give the results of the general code."""

from itertools import product

from raftkv.state_machine.commands.operations import Get, Txn
from raftkv.state_machine.commands.results import TxnResult
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.read_only import execute_read
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.store import Store


def test_get_has_same_result_and_size_limit_as_in_transaction() -> None:
    machine = KvMachine()
    machine.store.put(b"a", b"value", "text/plain")
    for key, max_bytes in product((b"a", b"absent"), range(60)):
        in_txn = execute_read(machine, Txn([], [Get(key)], []), max_bytes)
        expected = in_txn.results[0] if isinstance(in_txn, TxnResult) and in_txn.results else in_txn
        assert execute_read(machine, Get(key), max_bytes) == expected


def test_page_read_in_bulk_equals_page_read_row_by_row() -> None:
    store = Store()
    for size, key in enumerate((b"a", b"bb", b"c", b"d")):
        store.put(key, bytes(20 * size), "a/b" if size % 2 else None)
    in_bulk = RangeReader(store, store.revision, b"a", None)
    row_by_row = RangeReader(store, store.revision, b"a", None, is_hidden=lambda _: False)
    for limit, max_bytes, reverse, keys_only, resume_key in product(
        range(6), (None, *range(0, 260, 13), 1, 3), (False, True), (False, True), (None, b"c")
    ):
        bulk_page, expected = (
            reader.read_page(
                limit, resume_key=resume_key, reverse=reverse, max_bytes=max_bytes, keys_only=keys_only
            )
            for reader in (in_bulk, row_by_row)
        )
        assert bulk_page == expected
