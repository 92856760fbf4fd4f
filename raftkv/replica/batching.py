"""The queue of commands that wait for a batch, and the choice of each batch's commands (decision 17).

Once a log entry has cost ``max_entry_steps``, the state machine postpones its remaining commands, which must then
be replicated again. So a batch gets only the commands that are expected to be applied. The estimates are
local to this node. A wrong estimate only costs time.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftkv.consensus.types import MAX_ENTRY_BYTES
from raftkv.replica.pending import ReplicaLimits, Waiter, queue_full_error
from raftkv.state_machine.commands.commands import KEEP_ALIVE_TAG, peek_tag
from raftkv.state_machine.commands.cost import MAX_WORK, max_entry_steps
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import PostponedResult

# The largest command is alone in its batch, so it needs to leave room only for the batch's id.
MAX_COMMAND_BYTES = MAX_ENTRY_BYTES - (1 << 10)

_BATCH_STEPS = max_entry_steps(MAX_WORK)

# MessagePack's largest header for a command in a batch.
_HEADER_BYTES = 5

# Larger batches, such as those of a bulk load, take longer to apply than their steps suggest.
_SMALL_BATCH_BYTES = 16 << 10

CostClass = tuple[int, int]
"""A command's tag, and the bit length of its size. Commands of one class share a cost estimate."""


@dataclass(slots=True)
class PendingCommand(Waiter):
    """An encoded command, with the request that waits for its result."""

    data: bytes
    cost_class: CostClass
    was_postponed: bool = False


class CommandQueue:
    """Commands that aren't in a batch yet."""

    def __init__(self, limits: ReplicaLimits) -> None:
        self.size_bytes = 0
        self._limits = limits
        self._renewals: deque[PendingCommand] = deque()
        self._commands: deque[PendingCommand] = deque()

        # The expected steps per command. Classes that are free or not yet measured are absent.
        self._estimates: dict[CostClass, int] = {}

    def __len__(self) -> int:
        return len(self._renewals) + len(self._commands)

    def add(self, data: bytes, ticket: object, deadline_ms: float) -> None:
        """Queue an encoded command. Raises ``TooManyRequests`` if the queue is full."""
        limits = self._limits
        size = len(data)
        if len(self) >= limits.max_waiting_requests or self.size_bytes + size > limits.max_waiting_bytes:
            raise queue_full_error()
        command = PendingCommand(ticket, deadline_ms, data, (peek_tag(data), size.bit_length()))
        self._queue_for(command).append(command)
        self.size_bytes += size

    def requeue(self, commands: Sequence[PendingCommand]) -> None:
        """Requeue postponed commands at the front. The limits don't apply, as they were already accepted."""
        for command in reversed(commands):
            command.was_postponed = True
            self._queue_for(command).appendleft(command)
            self.size_bytes += len(command.data)

    def _queue_for(self, command: PendingCommand) -> deque[PendingCommand]:
        return self._renewals if command.cost_class[0] == KEEP_ALIVE_TAG else self._commands

    def update_estimates(self, batch: Sequence[PendingCommand], applied: ApplyResult) -> None:
        """Set the estimate of each class in an applied batch to its mean cost there."""
        if applied.results is None or not (applied.work or self._estimates):
            return
        samples: defaultdict[CostClass, list[int]] = defaultdict(list)
        for position, command in enumerate(batch):
            if type(applied.results[position]) is not PostponedResult:
                samples[command.cost_class].append(applied.command_steps.get(position, 0))
        for cost_class, steps in samples.items():
            if mean := sum(steps) // len(steps):
                self._estimates[cost_class] = mean
            else:
                self._estimates.pop(cost_class, None)

    def _estimate_steps(self, commands: Sequence[PendingCommand]) -> int:
        estimates = self._estimates
        return sum([estimates.get(command.cost_class, 0) for command in commands]) if estimates else 0

    def is_expensive(self, batch: Sequence[PendingCommand], size_bytes: int) -> bool:
        """Whether a batch is expected to take so long to apply that only a few should be in flight."""
        steps = self._estimate_steps(batch)
        if size_bytes <= _SMALL_BATCH_BYTES:
            return steps > 2 * _BATCH_STEPS
        # A large value has many steps merely because of its size, which ``max_inflight_bytes`` limits.
        return steps >= _BATCH_STEPS * max(1, size_bytes / self._limits.max_batch_bytes)

    @property
    def has_full_batch(self) -> bool:
        return (
            len(self) >= self._limits.max_batch_commands
            or self.size_bytes >= self._limits.max_batch_bytes
            or self._estimate_steps(self._commands) >= _BATCH_STEPS
        )

    def pop_batch(self) -> list[PendingCommand]:
        """Remove and return the commands of the next batch, in the order in which to apply them.

        Lease renewals go first: behind expensive commands, the state machine would postpone those that have a
        user or an idempotency key. Half of the batch is reserved for them, and half for other commands.
        """
        max_count = self._limits.max_batch_commands
        reserved = min(len(self._renewals), (max_count + 1) // 2)
        commands = self._pop_commands(max_count - reserved)
        size = sum([len(command.data) for command in commands])
        renewals: list[PendingCommand] = []
        while self._renewals and (count := len(commands) + len(renewals)) < max_count:
            length = len(self._renewals[0].data)
            if size + length + count * _HEADER_BYTES > MAX_COMMAND_BYTES:
                break
            size += length
            renewals.append(self._renewals.popleft())
        self.size_bytes -= size
        return renewals + commands

    def _pop_commands(self, max_count: int) -> list[PendingCommand]:
        """Take the commands that fit in an entry's steps, and the oldest one that doesn't.

        That one goes last, where any cost is allowed. So cheap commands overtake expensive ones.
        """
        queue = self._commands
        fitting: list[PendingCommand] = []
        skipped: list[PendingCommand] = []
        last: PendingCommand | None = None
        size = 0
        steps = 0
        for _ in range(min(len(queue), max_count)):
            command = queue.popleft()
            estimate = self._estimates.get(command.cost_class, 0)
            fits = steps + estimate < _BATCH_STEPS
            if last is not None and not fits:
                skipped.append(command)
                continue
            if size and size + len(command.data) > self._limits.max_batch_bytes:
                skipped.append(command)
                break
            size += len(command.data)
            if fits:
                steps += estimate
                fitting.append(command)
            else:
                last = command
        queue.extendleft(reversed(skipped))
        if last is not None:
            fitting.append(last)
            # Otherwise, underestimated new commands could overtake and postpone this one indefinitely.
            if last.was_postponed:
                fitting.sort(key=lambda command: not command.was_postponed)
        return fitting

    def waiters(self) -> list[PendingCommand]:
        return [*self._renewals, *self._commands]

    def remove_matching(self, matches: Callable[[Waiter], bool]) -> list[PendingCommand]:
        """Remove and return the matching commands, which will not be proposed."""
        removed = [command for command in self.waiters() if matches(command)]
        self._renewals = deque([command for command in self._renewals if not matches(command)])
        self._commands = deque([command for command in self._commands if not matches(command)])
        self.size_bytes -= sum([len(command.data) for command in removed])
        return removed
