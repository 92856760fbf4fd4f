"""The command queue, and how it selects the commands for each batch (docs/decisions/17-work-budget.md).

A *batch* is the list of commands in one log entry. The cost of applying a command is measured in *steps* of
one to two microseconds (``state_machine/commands/cost.py``). Once a batch has cost more than
``postpone_threshold_steps``, the state machine *postpones* its remaining commands: it skips them, and they
must be replicated again. To avoid that, the queue estimates each command's cost from earlier batches, and
fills a batch only with commands that it expects to be applied.

The estimates are local to this node. A wrong estimate affects performance, but not correctness.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftkv.consensus.types import MAX_ENTRY_BYTES
from raftkv.replica.pending import ReplicaLimits, Waiter, make_queue_full_error
from raftkv.state_machine.commands.commands import KEEP_ALIVE_TAG, peek_command_tag
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT, postpone_threshold_steps
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import PostponedResult

# A maximum-size command gets its own batch, so it is enough to reserve 1 KiB for the batch id.
MAX_COMMAND_BYTES = MAX_ENTRY_BYTES - (1 << 10)

# The cost at which a batch counts as full. ``DEFAULT_WORK_LIMIT`` is the default step limit of a single
# command.
_FULL_BATCH_STEPS = postpone_threshold_steps(DEFAULT_WORK_LIMIT)

# Maximum size of the MessagePack header that precedes each command in a batch.
_MAX_COMMAND_HEADER_BYTES = 5

# Batches above this size, as in a bulk load, take longer to apply than their step count suggests.
_SMALL_BATCH_BYTES = 16 << 10

CostClass = tuple[int, int]
"""(tag of the command's type, bit length of its size). Commands of one class share a cost estimate."""


@dataclass(slots=True)
class PendingCommand(Waiter):
    """An encoded command, with its request's deadline and *ticket* (the caller's handle for the result)."""

    data: bytes
    cost_class: CostClass
    was_postponed: bool = False


class CommandQueue:
    """The commands waiting to be batched. Lease renewals have priority, and are queued separately."""

    def __init__(self, limits: ReplicaLimits) -> None:
        self.size_bytes = 0
        self._limits = limits
        self._lease_renewals: deque[PendingCommand] = deque()
        self._regular_commands: deque[PendingCommand] = deque()

        # Expected steps per command. A cost class has no entry if it costs nothing or hasn't been measured.
        self._steps_by_cost_class: dict[CostClass, int] = {}

    def __len__(self) -> int:
        return len(self._lease_renewals) + len(self._regular_commands)

    def add(self, data: bytes, ticket: object, deadline_ms: float) -> None:
        """Queue an encoded command. Raises ``TooManyRequests`` if the queue is full."""
        limits = self._limits
        size = len(data)
        if len(self) >= limits.max_waiting_requests or self.size_bytes + size > limits.max_waiting_bytes:
            raise make_queue_full_error()
        command = PendingCommand(ticket, deadline_ms, data, (peek_command_tag(data), size.bit_length()))
        self._select_queue(command).append(command)
        self.size_bytes += size

    def requeue_postponed(self, commands: Sequence[PendingCommand]) -> None:
        """Return postponed commands to the front of the queue.

        The queue limits don't apply, because these commands were already admitted.
        """
        for command in reversed(commands):
            command.was_postponed = True
            self._select_queue(command).appendleft(command)
            self.size_bytes += len(command.data)

    def _select_queue(self, command: PendingCommand) -> deque[PendingCommand]:
        tag, _ = command.cost_class
        return self._lease_renewals if tag == KEEP_ALIVE_TAG else self._regular_commands

    def update_cost_estimates(self, batch: Sequence[PendingCommand], apply_result: ApplyResult) -> None:
        """Set the estimate for each cost class in ``batch`` to the mean cost measured in that batch."""
        if apply_result.results is None:
            # The state machine skipped the batch, as a duplicate or as obsolete.
            return
        if not apply_result.total_steps and not self._steps_by_cost_class:
            # The batch cost no steps, and there are no estimates to remove.
            return
        samples: defaultdict[CostClass, list[int]] = defaultdict(list)
        for position, command in enumerate(batch):
            if type(apply_result.results[position]) is not PostponedResult:
                samples[command.cost_class].append(apply_result.command_steps.get(position, 0))
        for cost_class, steps in samples.items():
            if mean := sum(steps) // len(steps):
                self._steps_by_cost_class[cost_class] = mean
            else:
                self._steps_by_cost_class.pop(cost_class, None)

    def _estimate_cost_steps(self, commands: Sequence[PendingCommand]) -> int:
        estimates = self._steps_by_cost_class
        return sum([estimates.get(command.cost_class, 0) for command in commands]) if estimates else 0

    def is_batch_expensive(self, batch: Sequence[PendingCommand], size_bytes: int) -> bool:
        """Return whether a batch is expected to be slow to apply.

        Few such batches may be in flight (``max_inflight_expensive``), because lease renewals wait behind
        them.
        """
        steps = self._estimate_cost_steps(batch)
        if size_bytes <= _SMALL_BATCH_BYTES:
            # Allow a margin, because an ordinary full batch exceeds ``_FULL_BATCH_STEPS`` by its last
            # command.
            return steps > 2 * _FULL_BATCH_STEPS
        # A larger batch is slower per step, so it gets no margin. Beyond ``max_batch_bytes``, the threshold
        # grows with the size: a huge value costs many steps, but ``max_inflight_bytes`` already limits it.
        return steps >= _FULL_BATCH_STEPS * max(1, size_bytes / self._limits.max_batch_bytes)

    @property
    def has_full_batch(self) -> bool:
        return (
            len(self) >= self._limits.max_batch_commands
            or self.size_bytes >= self._limits.max_batch_bytes
            or self._estimate_cost_steps(self._regular_commands) >= _FULL_BATCH_STEPS
        )

    def pop_batch(self) -> list[PendingCommand]:
        """Remove and return the commands for the next batch, in execution order.

        Lease renewals go first, so that expensive commands can't get them postponed. The state machine
        exempts a renewal from postponement only if it has neither a user nor an idempotency key.

        Renewals and regular commands can each claim half of ``max_batch_commands``, if size and cost allow.
        """
        max_count = self._limits.max_batch_commands
        renewal_slots = min(len(self._lease_renewals), (max_count + 1) // 2)
        regular_commands = self._pop_regular_commands(max_count - renewal_slots)
        total_bytes = sum([len(command.data) for command in regular_commands])
        renewals: list[PendingCommand] = []
        while self._lease_renewals:
            count = len(regular_commands) + len(renewals)
            if count >= max_count:
                break
            renewal_bytes = len(self._lease_renewals[0].data)
            if total_bytes + renewal_bytes + count * _MAX_COMMAND_HEADER_BYTES > MAX_COMMAND_BYTES:
                break
            total_bytes += renewal_bytes
            renewals.append(self._lease_renewals.popleft())
        self.size_bytes -= total_bytes
        return renewals + regular_commands

    def _pop_regular_commands(self, max_count: int) -> list[PendingCommand]:
        """Pop the commands that fit in ``_FULL_BATCH_STEPS``, plus the oldest command that doesn't fit.

        That *overflow* command goes last, where its cost can't cause another command to be postponed, unless
        it was already postponed itself. ``max_count`` and ``max_batch_bytes`` also limit the batch.

        For example, a batch is full at 2,000 steps, and the queue holds A (1,500), B (900), C (900) and D
        (100). The result is A, D, B. C stays at the front of the queue, so cheap commands overtake expensive
        ones.
        """
        queue = self._regular_commands
        selected: list[PendingCommand] = []
        skipped: list[PendingCommand] = []
        overflow: PendingCommand | None = None
        total_bytes = 0
        total_steps = 0
        for _ in range(min(len(queue), max_count)):
            command = queue.popleft()
            estimated_steps = self._steps_by_cost_class.get(command.cost_class, 0)
            fits_step_budget = total_steps + estimated_steps < _FULL_BATCH_STEPS
            if overflow is not None and not fits_step_budget:
                skipped.append(command)
                continue
            # The first command is accepted regardless of its size.
            if total_bytes and total_bytes + len(command.data) > self._limits.max_batch_bytes:
                skipped.append(command)
                break
            total_bytes += len(command.data)
            if fits_step_budget:
                total_steps += estimated_steps
                selected.append(command)
            else:
                overflow = command
        queue.extendleft(reversed(skipped))
        if overflow is not None:
            selected.append(overflow)
            # Move previously postponed commands to the front. Otherwise, new commands with underestimated
            # costs could keep overtaking the overflow command and postpone it indefinitely.
            if overflow.was_postponed:
                selected.sort(key=lambda command: command.was_postponed, reverse=True)
        return selected

    def list_commands(self) -> list[PendingCommand]:
        """Return all queued commands, including lease renewals."""
        return [*self._lease_renewals, *self._regular_commands]

    def remove_matching(self, predicate: Callable[[Waiter], bool]) -> list[PendingCommand]:
        """Remove and return the matching commands, which will not be proposed."""
        removed = [command for command in self.list_commands() if predicate(command)]
        self._lease_renewals = deque([command for command in self._lease_renewals if not predicate(command)])
        self._regular_commands = deque(
            [command for command in self._regular_commands if not predicate(command)]
        )
        self.size_bytes -= sum([len(command.data) for command in removed])
        return removed
