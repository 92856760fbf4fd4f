"""An insertion-ordered table of stored results, whose operations stay short even with millions of entries."""

from collections import OrderedDict
from collections.abc import Iterator
from itertools import dropwhile, islice
from typing import Any
from zlib import crc32

from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.row import new_named_tuple

_BLOCK_RESULTS = 512
# The index is split into this many dicts, because resizing a single one would pause the node.
_INDEX_PARTS = 64

# Plain tuples, unlike ``StoredResult`` objects, aren't tracked by the garbage collector.
_Block = dict[str, tuple[int, bytes, bytes]]


class ResultLog:
    """Maps keys to results. Only the order is replicated state: the division into blocks is local."""

    def __init__(self) -> None:
        # Nonempty blocks, by ascending number.
        self._blocks: OrderedDict[int, _Block] = OrderedDict()
        self._block_number_index: list[dict[str, int]] = [{} for _ in range(_INDEX_PARTS)]
        self._appended_count = 0
        self._count = 0
        # The blocks that an iterator from ``iter_snapshot`` may still read. They are copied before a change.
        self._shared_blocks: set[int] = set()

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and key in self._get_index_part(key)

    def get(self, key: str) -> StoredResult | None:
        number = self._get_index_part(key).get(key)
        return None if number is None else new_named_tuple(StoredResult, self._blocks[number][key])

    def put(self, key: str, result: StoredResult) -> None:
        """Append a result, or replace the key's result in its place."""
        index = self._get_index_part(key)
        if (number := index.get(key)) is None:
            number = index[key] = self._appended_count // _BLOCK_RESULTS
            self._appended_count += 1
            self._count += 1
            if number not in self._blocks:
                self._blocks[number] = {}
        self._get_writable_block(number)[key] = (*result,)

    def pop(self, key: str) -> StoredResult:
        number = self._get_index_part(key).pop(key)
        block = self._get_writable_block(number)
        result = new_named_tuple(StoredResult, block.pop(key))
        self._count -= 1
        if not block:
            del self._blocks[number]
        return result

    def _get_index_part(self, key: str) -> dict[str, int]:
        return self._block_number_index[crc32(key.encode("utf-8", "surrogatepass")) % _INDEX_PARTS]

    def _get_writable_block(self, number: int) -> _Block:
        if number in self._shared_blocks:
            self._shared_blocks.remove(number)
            self._blocks[number] = self._blocks[number].copy()
        return self._blocks[number]

    def get_first(self) -> tuple[str, int] | None:
        """Return the first key and the time of its result."""
        for block in self._blocks.values():
            for key, fields in block.items():
                return key, fields[0]
        return None

    def estimate_count_until(self, time_ms: int) -> int:
        """Return about how many of the first results were stored no later than ``time_ms``."""
        count = 0
        for block in self._blocks.values():
            if next(reversed(block.values()))[0] > time_ms:
                break
            count += len(block)
        return count

    def iter_snapshot(self) -> Iterator[tuple[str, StoredResult]]:
        """Iterate over the current contents in order, unaffected by later changes."""
        self._shared_blocks = set(self._blocks)
        return _iter_results(iter(list(self._blocks.values())))

    def iter_after(self, key: str | None) -> Iterator[tuple[str, StoredResult]]:
        """Iterate over the results that follow ``key``, or over all. The table must not change meanwhile."""
        if key is None:
            return _iter_results(iter(self._blocks.values()))
        first_number = self._get_index_part(key)[key]
        blocks = (block for number, block in self._blocks.items() if number >= first_number)
        return islice(dropwhile(lambda pair: pair[0] != key, _iter_results(blocks)), 1, None)

    def list_dicts(self) -> list[dict[Any, Any]]:
        """Return the dicts that hold the contents, so that a discarded table can be freed gradually."""
        return [*self._blocks.values(), *self._block_number_index]


def _iter_results(blocks: Iterator[_Block]) -> Iterator[tuple[str, StoredResult]]:
    for block in blocks:
        for key, fields in block.items():
            yield key, new_named_tuple(StoredResult, fields)
