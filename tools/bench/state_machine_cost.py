"""Benchmark of a large state machine: memory, writes, garbage collection, snapshot export and restore.

Keys have 16 bytes and are in random order, values have 64 bytes, and a batch has 50 commands. Times are this
thread's CPU time. "Longest" refers to a single batch, chunk or collection.
"""

import argparse
import gc
import os
import random
import time
from collections.abc import Callable, Iterable
from typing import Any

from raftkv.state_machine.commands.commands import BatchId, encode
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.machine import KvMachine
from tools.bench.common.process_stats import resident_bytes

BATCH_COMMANDS = 50


class CpuTimer:
    """Records the CPU time of each call to one operation."""

    def __init__(self) -> None:
        self.calls_s: list[float] = []

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        started_s = time.thread_time()
        result = function(*arguments)
        self.calls_s.append(time.thread_time() - started_s)
        return result

    def print(self, label: str, commands: int = 0) -> None:
        per_key = f"{1e6 * sum(self.calls_s) / commands:7.2f} us per key, " if commands else ""
        total = sum(self.calls_s)
        longest = 1e3 * max(self.calls_s)
        print(f"{label:<44} {per_key}{total:6.2f} s in total, longest {longest:7.2f} ms", flush=True)


class StateMachineBenchmark:
    def __init__(self, keys: int) -> None:
        self.machine = KvMachine()
        self.random = random.Random(1)
        self.keys = [b"%016x" % self.random.getrandbits(60) for _ in range(keys)]
        self.seq = 0

    def make_batch(self, keys: Iterable[bytes]) -> bytes:
        self.seq += 1
        commands = [encode(Put(key, self.random.randbytes(64))) for key in keys]
        return self.machine.encode_batch(BatchId("n1", 1, self.seq, self.seq), commands)

    def put(self, label: str, keys: list[bytes]) -> None:
        timer = CpuTimer()
        for start in range(0, len(keys), BATCH_COMMANDS):
            timer.call(self.machine.apply, 0, self.make_batch(keys[start : start + BATCH_COMMANDS]))
        timer.print(label, len(keys))

    def collect_garbage(self) -> None:
        timer = CpuTimer()
        for _ in range(3):
            timer.call(gc.collect)
        timer.print("full garbage collection")

    def export(self, label: str, writes: int) -> list[bytes]:
        """Export all chunks, and apply ``writes`` puts after each chunk."""
        timer = CpuTimer()
        chunks = []
        export = self.machine.export()
        while (chunk := timer.call(next, export, None)) is not None:
            chunks.append(chunk)
            if writes:
                self.machine.apply(0, self.make_batch(self.random.choices(self.keys, k=writes)))
        timer.print(label)
        return chunks

    def restore(self, chunks: list[bytes]) -> None:
        """Restore into the same machine, which then frees its previous state incrementally."""
        restorer = self.machine.create_restorer()
        feed = CpuTimer()
        finish = CpuTimer()
        free = CpuTimer()
        for chunk in chunks:
            feed.call(restorer.feed, chunk)
        feed.print("restore")
        finish.call(restorer.finish)
        finish.print("  finish")
        for _ in range(len(self.keys) // 500):
            free.call(self.machine.apply, 0, self.make_batch([]))
        free.print("  empty batches, which free the previous state")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench state-machine-cost", description="Measure the state machine with many keys."
    )
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys (default: 1000000)")
    keys = parser.parse_args().keys
    bench = StateMachineBenchmark(keys)
    gc.freeze()  # the keys above aren't part of the state machine
    before = resident_bytes(os.getpid())
    bench.put("put, new keys", bench.keys)
    print(f"memory: {(resident_bytes(os.getpid()) - before) / keys:.0f} bytes per key")
    bench.collect_garbage()
    bench.put("put, existing keys", bench.random.choices(bench.keys, k=max(1, keys // 10)))
    chunks = bench.export("export", writes=0)
    print(f"{len(chunks)} chunks, {sum(map(len, chunks)) / keys:.0f} bytes per key")
    bench.export("export, with 50 puts after each chunk", writes=BATCH_COMMANDS)
    bench.restore(chunks)


if __name__ == "__main__":
    main()
