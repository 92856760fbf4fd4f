"""Print the CPU seconds of a task of ``raftkv.Client``: ``program.py URL TASK REPEATS RECORDS REVISION``.

Each build runs this file with its own Python, so it must import nothing from ``tools``.
"""

import random
import sys
import time
from dataclasses import dataclass
from itertools import islice

import raftkv

PREFIX = "customers/"
LOG_PREFIX = "log/"
LARGE_KEY = "large"
LARGE_VALUE = random.Random(0).randbytes(1_000_000)
NAMED_KEYS = 100
PAGE_KEYS = 20
PUTS_PER_BATCH = 1_000
TTL_S = 5
TIMEOUT_S = 120


def make_record(prefix: str, number: int) -> tuple[str, bytes]:
    """Return a key, and a JSON value of about 100 bytes."""
    value = b'{"number": %d, "email": "customer-%d@example.com", "country": "NZ", "orders": [17, 42]}'
    return f"{prefix}{number:07}", value % (number, number)


def choose_keys(records: int) -> list[str]:
    """Return up to ``NAMED_KEYS`` keys that are spread over all records."""
    numbers = range(0, records, max(1, records // NAMED_KEYS))
    return [make_record(PREFIX, number)[0] for number in numbers[:NAMED_KEYS]]


def count_past_changes(records: int) -> int:
    return max(1, records // 10)


@dataclass
class RaftkvTasks:
    """Each method does a task once, and checks its result."""

    client: raftkv.Client
    records: int
    revision: int

    def __post_init__(self) -> None:
        self.keys = choose_keys(self.records)

    def load(self) -> None:
        puts = (raftkv.Put(*make_record(PREFIX, number)) for number in range(self.records))
        while batch := list(islice(puts, PUTS_PER_BATCH)):
            results = self.client.batch(batch).results
            assert not any(isinstance(result, Exception) for result in results)

    def list_all(self) -> None:
        assert len({item.key: item.value for item in self.client.scan(PREFIX)}) == self.records

    def copy(self) -> None:
        with self.client.view(PREFIX) as view:
            assert len(view) == self.records

    def read_batch(self) -> None:
        results = self.client.batch([raftkv.Get(key) for key in self.keys]).results
        assert sum(isinstance(result, raftkv.Item) for result in results) == len(self.keys)

    def get_many(self) -> None:
        assert len(self.client.get_many(self.keys)) == len(self.keys)

    def read_page(self) -> None:
        assert len(self.client.page(prefix=PREFIX, limit=PAGE_KEYS).items) == min(PAGE_KEYS, self.records)

    def commit(self) -> None:
        puts = raftkv.Put("debit", "1"), raftkv.Put("credit", "1")
        assert self.client.txn().when(raftkv.exists(self.keys[0])).then(*puts).commit().succeeded

    def put_with_ttl(self) -> None:
        assert self.client.put(f"sessions/{time.monotonic_ns()}", "token", ttl=TTL_S).created

    def put_large(self) -> None:
        self.client.put(LARGE_KEY, LARGE_VALUE)

    def get_large(self) -> None:
        item = self.client.get(LARGE_KEY)
        assert item is not None
        assert item.value == LARGE_VALUE

    def watch_past(self) -> None:
        count = count_past_changes(self.records)
        with self.client.watch(prefix=LOG_PREFIX, from_revision=self.revision) as watch:
            assert len({event.key for event in islice(watch, count)}) == count


def measure_cpu_s(url: str, task: str, repeats: int, records: int, revision: int) -> float:
    # Imports are part of a program's start, which has a row of its own.
    for name in ("Put", "TxnBuilder", "View", "Watch"):
        getattr(raftkv, name)
    with raftkv.Client(url, timeout=TIMEOUT_S) as client:
        action = getattr(RaftkvTasks(client, records, revision), task)
        client.get("connect")
        before_s = time.process_time()
        for _ in range(repeats):
            action()
        return time.process_time() - before_s


if __name__ == "__main__":
    sys.stdout.write(f"{measure_cpu_s(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:]))}\n")
