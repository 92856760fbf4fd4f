"""Traversal of the commands that contain others: wrappers, batches and transactions.

The functions are exhaustive through their types. mypy rejects a new command that is neither unwrapped here
nor has a ``footprint``.
"""

from collections.abc import Callable, Iterable, Iterator
from operator import add

from raftkv.state_machine.commands import commands, etcd, operations
from raftkv.state_machine.commands.base import KeyOperation
from raftkv.state_machine.commands.commands import (
    BatchCommand,
    Command,
    EtcdEnvelope,
    IdempotentCommand,
    RequestCommand,
    SequencedCommand,
    UserCommand,
)
from raftkv.state_machine.commands.etcd import EtcdCommand, EtcdTxn
from raftkv.state_machine.commands.operations import Put, Txn

LeafCommand = (
    operations.Compare
    | operations.Put
    | operations.Delete
    | operations.Get
    | operations.GetRange
    | operations.DeleteRange
    | operations.Increment
    | operations.Touch
    | operations.Claim
    | commands.GrantLease
    | commands.KeepAlive
    | commands.RevokeLease
    | commands.Compact
    | commands.TrimHistory
    | commands.PurgeKeyHistory
    | commands.ErasePrefix
    | commands.Tick
    | commands.CountOutage
    | commands.SetWallOffset
    | commands.ExpireKeys
    | commands.CustomCommand
    | commands.RaiseFeatureLevel
    | commands.ShardingCommand
    | etcd.EtcdPut
    | etcd.EtcdDelete
    | etcd.EtcdRange
    | etcd.EtcdStart
    | etcd.EtcdGrant
    | etcd.EtcdAlarm
    | etcd.EtcdLogin
    | etcd.EtcdImport
)
"""A comparison, or a command that contains no others. Each has a ``footprint``."""


def iter_leaves(command: Command | EtcdCommand) -> Iterator[LeafCommand]:
    """Yield the comparisons and operations inside wrappers, batches and both branches, in order."""
    match command:
        case Txn() | EtcdTxn():
            yield from command.compares
            for operation in (*command.then, *command.otherwise):
                yield from iter_leaves(operation)
        case BatchCommand():
            for inner in command.commands:
                yield from iter_leaves(inner)
        case UserCommand() | IdempotentCommand() | SequencedCommand() | EtcdEnvelope():
            yield from iter_leaves(command.command)
        case _:
            yield command


def sum_leaves(
    command: RequestCommand | EtcdCommand,
    measure: Callable[[LeafCommand], int],
    join_branches: Callable[[int, int], int] = max,
) -> int:
    """Add up ``measure`` for the operations in ``command``. By default, only the larger branch counts."""
    match command:
        case KeyOperation():  # Fast path.
            return measure(command)
        case Txn() | EtcdTxn():
            then = _sum_each(command.then, measure, join_branches)
            return join_branches(then, _sum_each(command.otherwise, measure, join_branches))
        case BatchCommand():
            return _sum_each(command.commands, measure, join_branches)
        case EtcdEnvelope():
            return sum_leaves(command.command, measure, join_branches)
        case _:
            return measure(command)


def count_added_bytes(command: RequestCommand | EtcdCommand) -> int:
    """Return the size of the keys and values that all branches store. The quota must have room for them."""
    return sum_leaves(command, _measure_added_bytes, add)


def _measure_added_bytes(leaf: LeafCommand) -> int:
    if type(leaf) is Put:  # Fast path.
        return len(leaf.key) + len(leaf.value)
    footprint = leaf.footprint
    return 0 if footprint.value is None else len(footprint.key) + len(footprint.value)


def _sum_each(
    parts: Iterable[RequestCommand | EtcdCommand],
    measure: Callable[[LeafCommand], int],
    join_branches: Callable[[int, int], int],
) -> int:
    total = 0
    for part in parts:
        # A batch may have thousands of operations, so save a call for each.
        total += measure(part) if isinstance(part, KeyOperation) else sum_leaves(part, measure, join_branches)
    return total
