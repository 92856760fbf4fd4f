"""A process whose clients read and write single keys, and record a history for the linearizability checker.

``python -m tools.nemesis.single_key --nodes HOST:PORT,... --history FILE ...``. Each line of standard input
is a new list of nodes. When the input ends, the clients finish their requests. The exit code is 1 if there
was an ``UnexpectedResponse``.

Some keys are used all the time. Others belong to an *epoch*, and are replaced every ``EPOCH_S``: the
checker's search needs short histories per key.
"""

import argparse
import asyncio
import random
import sys
import time
from pathlib import Path
from typing import TextIO

from raftkv.verify import write_history
from raftkv.verify.history import (
    Action,
    Condition,
    ConditionKind,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    List,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    WriteResult,
)
from tools.nemesis.client import NodeSwitchingClient, read_member_updates, run_client_process
from tools.nemesis.http_client import perform_action
from tools.nemesis.request_log import FIRST_KEY

EPOCH_S = 15.0
EPOCH_KEYS = 8
PERMANENT_KEYS = 3
TIMEOUTS_MS = (400, 1_000, 2_000)


class SingleKeyClient(NodeSwitchingClient):
    def __init__(self, name: str, nodes: list[str], rng: random.Random, pause_s: float) -> None:
        super().__init__(name, nodes, rng)
        self._pause_s = pause_s
        # the latest seen by this client; 0 for a missing key
        self._mod_revisions: dict[bytes, int] = {}
        self._writes = 0

    async def run(self, stopping: asyncio.Event, history: TextIO) -> None:
        while not stopping.is_set():
            action = self.draw_action(time.monotonic())
            timeout_ms = self.rng.choice(TIMEOUTS_MS)
            operation = await perform_action(self.connection(), self.name, action, timeout_ms)
            history.writelines(write_history([operation]))
            self._update_mod_revision(operation)
            await self.pause_between_requests(
                failed=operation.outcome is not RecordedOutcome.OK, pause_s=self._pause_s
            )
        self.close()

    def draw_action(self, now_s: float) -> Action:
        rng = self.rng
        key = draw_key(self.rng, now_s)
        draw = rng.random()
        if draw < 0.30:
            return Put(key, self._new_value())
        if draw < 0.45:
            return Put(key, self._new_value(), self._draw_condition(key))
        if draw < 0.49:
            return Delete(key)
        if draw < 0.55:
            return Delete(key, self._draw_condition(key))
        if draw < 0.80:
            return Get(key)
        if draw < 0.94:
            return Get(key, stale=True)
        reverse = rng.random() < 0.3
        stale = rng.random() < 0.4
        return List(key, FIRST_KEY.encode(), rng.randint(1, 6), reverse=reverse, stale=stale)

    def _new_value(self) -> bytes:
        """Return a value that is unique among all writes."""
        self._writes += 1
        return f"{self.name}-{self._writes}".encode()

    def _draw_condition(self, key: bytes) -> Condition:
        revision = self._mod_revisions.get(key, 0)
        draw = self.rng.random()
        if revision and draw < 0.7:
            return Condition(ConditionKind.REVISION_IN, (revision,))
        if revision and draw < 0.8:
            return Condition(ConditionKind.REVISION_NOT_IN, (revision,))
        return Condition(ConditionKind.ABSENT if draw < 0.9 else ConditionKind.EXISTS)

    def _update_mod_revision(self, operation: Operation) -> None:
        key = operation.key
        if key is None or operation.outcome is not RecordedOutcome.OK or operation.is_stale_read:
            return
        match operation.result:
            case WriteResult(int(revision)) | ConditionNotMet(int(revision)):
                self._mod_revisions[key] = revision
            case DeleteResult():
                self._mod_revisions[key] = 0
            case ReadResult(item):
                self._mod_revisions[key] = 0 if item is None else item.mod_revision or 0


def draw_key(rng: random.Random, now_s: float) -> bytes:
    if rng.random() < 0.1:
        return b"lasting/%d" % rng.randrange(PERMANENT_KEYS)
    return b"epoch/%06d/%d" % (now_s // EPOCH_S, rng.randrange(EPOCH_KEYS))


async def run(options: argparse.Namespace) -> None:
    nodes = options.nodes.split(",")
    stopping = asyncio.Event()
    with options.history.open("w", encoding="utf-8") as history:
        async with asyncio.TaskGroup() as group:
            for number in range(options.clients):
                name = f"{options.name}.{number}"
                rng = random.Random(f"{options.seed} {name}")
                client = SingleKeyClient(name, nodes, rng, options.pause_ms / 1000)
                group.create_task(client.run(stopping, history))
            await read_member_updates(nodes, stopping)


def main() -> int:
    parser = argparse.ArgumentParser(description="Read and write single keys, and record a history.")
    parser.add_argument("--nodes", required=True, help="HOST:PORT,... of the initial nodes")
    parser.add_argument(
        "--history", required=True, type=Path, help="output file, with a JSON object per line"
    )
    parser.add_argument("--name", required=True, help="prefix of the clients' names")
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--pause-ms", type=float, default=15.0, help="average pause between requests")
    options = parser.parse_args()
    return run_client_process(lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
