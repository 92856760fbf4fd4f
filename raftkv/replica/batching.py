"""Queues commands and groups them into batches, one per log entry.

The state machine limits the work per batch, counted in steps of one to two microseconds
(``state_machine/commands/cost.py``). Commands beyond that budget, except for some cheap ones, are postponed
and must be replicated again. To avoid that, the queue estimates each command's cost from earlier batches.

These estimates are local to this node. A wrong estimate affects performance, but not correctness.

Filling batches by size alone wouldn't do, because small commands can be expensive.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from raftkv.consensus.types import MAX_ENTRY_BYTES
from raftkv.replica.pending import ReplicaLimits, Waiter, make_queue_full_error
from raftkv.state_machine.commands.commands import KEEP_ALIVE_TAG, peek_command_tag
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT, postponement_threshold_steps
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import PostponedResult

_BATCH_HEADER_RESERVE_BYTES = 1 << 10
# The room for commands in one log entry. A single command may use all of it.
MAX_COMMAND_BYTES = MAX_ENTRY_BYTES - _BATCH_HEADER_RESERVE_BYTES

_BATCH_STEP_BUDGET = postponement_threshold_steps(DEFAULT_WORK_LIMIT)

# Maximum size of the MessagePack header that precedes each command in a batch.
_MAX_COMMAND_HEADER_BYTES = 5

# Batches above this size, as in a bulk load, take longer to apply than their step count suggests.
_SMALL_BATCH_BYTES = 16 << 10

# Commands of the same type and similar size share a cost estimate.
CostClass = tuple[int, int]  # (type tag, bit length of the size)


@dataclass(slots=True)
class PendingCommand(Waiter):
    """An encoded command whose caller is waiting for the result."""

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
        self._get_queue_for(command).append(command)
        self.size_bytes += size

    def requeue_postponed(self, commands: Sequence[PendingCommand]) -> None:
        """Return postponed commands to the front of the queue.

        The queue limits don't apply, because these commands were already admitted.
        """
        for command in reversed(commands):
            command.was_postponed = True
            self._get_queue_for(command).appendleft(command)
            self.size_bytes += len(command.data)

    def _get_queue_for(self, command: PendingCommand) -> deque[PendingCommand]:
        type_tag, _ = command.cost_class
        return self._lease_renewals if type_tag == KEEP_ALIVE_TAG else self._regular_commands

    def update_cost_estimates(self, batch: Sequence[PendingCommand], apply_result: ApplyResult) -> None:
        """Set the estimate for each cost class in ``batch`` to the mean cost measured in that batch."""
        if apply_result.results is None:
            # The state machine skipped the batch, as a duplicate or as obsolete.
            return
        if not apply_result.total_cost_steps and not self._steps_by_cost_class:
            # The batch cost no steps, and there are no estimates to remove.
            return
        samples_by_cost_class: defaultdict[CostClass, list[int]] = defaultdict(list)
        for position, command in enumerate(batch):
            if type(apply_result.results[position]) is not PostponedResult:
                samples_by_cost_class[command.cost_class].append(apply_result.command_steps.get(position, 0))
        for cost_class, step_counts in samples_by_cost_class.items():
            if mean_steps := sum(step_counts) // len(step_counts):
                self._steps_by_cost_class[cost_class] = mean_steps
            else:
                self._steps_by_cost_class.pop(cost_class, None)

    def _estimate_total_steps(self, commands: Sequence[PendingCommand]) -> int:
        estimates = self._steps_by_cost_class
        return sum([estimates.get(command.cost_class, 0) for command in commands]) if estimates else 0

    def is_batch_expensive(self, batch: Sequence[PendingCommand], size_bytes: int) -> bool:
        """Return whether a batch is expected to be slow to apply.

        Such batches delay lease renewals, so ``max_inflight_expensive`` limits how many are in flight.
        """
        estimated_steps = self._estimate_total_steps(batch)
        if size_bytes <= _SMALL_BATCH_BYTES:
            # Allow a margin, because even an ordinary full batch overshoots by its last command.
            return estimated_steps > 2 * _BATCH_STEP_BUDGET
        # Raise the threshold for an oversized batch, because ``max_inflight_bytes`` already throttles it.
        oversize_factor = max(1, size_bytes / self._limits.max_batch_bytes)
        return estimated_steps >= _BATCH_STEP_BUDGET * oversize_factor

    @property
    def has_full_batch(self) -> bool:
        return (
            len(self) >= self._limits.max_batch_commands
            or self.size_bytes >= self._limits.max_batch_bytes
            or self._estimate_total_steps(self._regular_commands) >= _BATCH_STEP_BUDGET
        )

    def pop_batch(self) -> list[PendingCommand]:
        """Remove and return the commands for the next batch, in execution order.

        Lease renewals go first, because a renewal that carries a user or an idempotency key could be
        postponed if it followed expensive commands.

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
        """Pop commands within the count, size and step limits. One command may exceed the step budget.

        Cheap commands may overtake expensive ones. For example, with a budget of 2,000 steps and a queue of A
        (1,500), B (900), C (900) and D (100), the result is A, D, B, and C stays queued.
        """
        queue = self._regular_commands
        selected: list[PendingCommand] = []
        skipped: list[PendingCommand] = []
        first_over_budget: PendingCommand | None = None
        total_bytes = 0
        total_steps = 0
        for _ in range(min(len(queue), max_count)):
            command = queue.popleft()
            estimated_steps = self._steps_by_cost_class.get(command.cost_class, 0)
            fits_step_budget = total_steps + estimated_steps < _BATCH_STEP_BUDGET
            if first_over_budget is not None and not fits_step_budget:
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
                first_over_budget = command
        queue.extendleft(reversed(skipped))
        if first_over_budget is not None:
            # In the last position, its cost can't cause another command to be postponed.
            selected.append(first_over_budget)
            # Move postponed commands to the front, or new ones with underestimated costs could starve them.
            if first_over_budget.was_postponed:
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
