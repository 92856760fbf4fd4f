"""The workload and result checks for tasks that share one client. The nemesis also uses it.

Gets, puts and deletes are recorded for the linearizability checker. The versions in their results also show a
write that was applied twice. Transactions increment a counter, which is checked here. The calls have various
timeouts, and some are cancelled.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import count
from math import inf
from random import Random
from typing import Any

from raftkv import errors
from raftkv.client import operations
from raftkv.client.errors import Unreachable
from raftkv.consensus.types import InvariantViolation
from raftkv.state_machine.commands.results import MAX_STORED_RESULT_BYTES
from raftkv.verify import history
from raftkv.verify.history import Condition, ConditionKind, Operation, RecordedOutcome

Action = history.Put | history.Delete | history.Get

# A call may fail with these errors during faults. Any other error is a bug, such as ``ResultsNotKept``.
UNAVAILABLE = (
    *(Unreachable, errors.NoQuorum, errors.TimedOut, errors.ShuttingDown, errors.ShardMoved),
    *(
        errors.Overloaded,
        errors.TooManyRequests,
        errors.DiskFull,
        errors.GroupNotInStore,
        errors.WrongCluster,
    ),
)
# Transactions read this value up to twice, which is close to the largest result that a node stores for
# retries.
_VALUE_TO_READ = b"v" * (MAX_STORED_RESULT_BYTES // 3)
_TIMEOUTS_S = (0.02, 0.15, 0.5, 2.0, 5.0, 5.0)
_CANCEL_PROBABILITY = 0.1  # fraction of the calls
_CANCEL_AFTER_S = 0.005  # on average


class SharedClientWorkload:
    """The workload of one client. Each task calls ``step`` repeatedly.

    ``client`` must have the methods of ``AsyncClient``.
    """

    def __init__(
        self,
        name: str,
        client: Any,
        random: Random,
        record: Callable[[Operation], None],
        *,
        prefix: str,
        now: Callable[[], float],
    ) -> None:
        """Create the workload. ``now`` is the history's clock.

        The keys under ``prefix`` must be in one shard, and nothing else may use them.
        """
        self.name = name
        self.client = client
        self.outcomes = Counter[str]()
        self._random = random
        self._record = record
        self._now = now
        self._counter_key = f"{prefix}counter"
        self._read_key = f"{prefix}value"
        self._numbers = count()

        # The last mod_revision that a task has seen for each key, or 0 for a missing key.
        self._mod_revisions: dict[bytes, int] = {}

        # The values that increments have returned.
        self._seen_counter_values: set[int] = set()

        # Number of increments that were applied, or may still be.
        self._increments = 0

    async def prepare(self) -> None:
        """Write the value that transactions read. Safe to retry after ``RaftkvError``."""
        await self.client.put(self._read_key, _VALUE_TO_READ)

    async def step(self, key: bytes) -> None:
        """Make one random call, usually on ``key``. Raises if the result is wrong."""
        draw = self._random.random()
        revision = self._mod_revisions.get(key, 0)
        value = f"{self.name}-{next(self._numbers)}".encode()
        unchanged = Condition(ConditionKind.REVISION_IN, (revision,))
        if draw < 0.2:
            await self._increment()
        elif draw < 0.45:
            await self._perform(history.Put(key, value))
        elif draw < 0.55:
            await self._perform(
                history.Put(key, value, unchanged if revision else Condition(ConditionKind.ABSENT))
            )
        elif draw < 0.6:
            await self._perform(history.Delete(key, unchanged if revision and draw < 0.58 else None))
        else:
            await self._perform(history.Get(key))

    async def check_counter(self) -> None:
        """Check that each increment was applied once. Safe to retry after ``RaftkvError``."""
        item = await self.client.get(self._counter_key)
        total = int(item.value) if item else 0
        minimum = max(self._seen_counter_values, default=0)
        if not minimum <= total <= self._increments:
            raise InvariantViolation(f"{self.name} has counted {total}, not {minimum} to {self._increments}")

    async def _increment(self) -> None:
        reads = [operations.Get(self._read_key)] * self._random.randint(0, 2)
        txn = operations.Txn(then=(operations.Increment(self._counter_key), *reads))
        before = max(self._seen_counter_values, default=0)
        self._increments += 1
        outcome, result = await self._call(lambda timeout_s: self.client.commit(txn, timeout=timeout_s))
        self._increments -= outcome is RecordedOutcome.FAIL
        if result is None:
            return
        counter, *items = result.results
        if counter.value in self._seen_counter_values or not before < counter.value <= self._increments:
            raise InvariantViolation(
                f"an increment of {self.name} returns {counter.value}, but the counter was at least {before},"
                f" at most {self._increments} increments were applied, and each returns another value"
            )
        if [item.value for item in items] != [_VALUE_TO_READ] * len(reads):
            raise InvariantViolation(f"a transaction of {self.name} reads {items}")
        self._seen_counter_values.add(counter.value)

    async def _perform(self, action: Action) -> None:
        started_s = self._now()
        outcome, result = await self._call(lambda timeout_s: self.send(action, timeout_s))
        ended_s = inf if outcome is RecordedOutcome.UNKNOWN else self._now()
        self._record(Operation(self.name, action, started_s, ended_s, outcome, result))
        match result:
            case history.WriteResult(int(revision)) | history.ConditionNotMet(int(revision)):
                self._mod_revisions[action.key] = revision
            case history.DeleteResult():
                self._mod_revisions[action.key] = 0

    async def send(self, action: Action, timeout_s: float) -> history.Result:
        """Make the call for ``action`` without recording it. Raises ``RaftkvError``."""
        if isinstance(action, history.Get):
            item = await self.client.get(action.key, timeout=timeout_s)
            return history.ReadResult(
                item and history.Item(item.value, item.create_revision, item.mod_revision, item.version)
            )
        options: dict[str, Any] = {"timeout": timeout_s}
        if (condition := action.condition) is not None:
            options |= {"if_revision": condition.revisions[0]} if condition.revisions else {"if_absent": True}
        try:
            if isinstance(action, history.Put):
                written = await self.client.put(action.key, action.value, **options)
                return history.WriteResult(written.revision, written.version)
            deleted = await self.client.delete(action.key, **options)
            return history.DeleteResult(deleted.deleted, deleted.revision)
        except errors.ConditionFailed as error:
            extra: Any = error.extra
            return history.ConditionNotMet(extra["mod_revision"], extra["revision"])

    async def _call[T](self, call: Callable[[float], Awaitable[T]]) -> tuple[RecordedOutcome, T | None]:
        """Make a call with a random timeout, and sometimes cancel it."""
        random = self._random
        result = None
        cancel_after_s = (
            random.expovariate(1 / _CANCEL_AFTER_S) if random.random() < _CANCEL_PROBABILITY else None
        )
        try:
            async with asyncio.timeout(cancel_after_s) as cancellation:
                result = await call(random.choice(_TIMEOUTS_S))
            outcome = RecordedOutcome.OK
            label = "ok"
        except UNAVAILABLE as error:
            outcome = (
                RecordedOutcome.FAIL
                if error.outcome == errors.Outcome.NOT_APPLIED
                else RecordedOutcome.UNKNOWN
            )
            label = outcome.value
        except TimeoutError:
            if not cancellation.expired():
                raise
            outcome = RecordedOutcome.UNKNOWN
            label = "cancelled"
        self.outcomes[label] += 1
        return outcome, result
