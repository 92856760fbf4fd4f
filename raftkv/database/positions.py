"""Reads that follow a linearizable one, and only need to be as recent as that was.

A state at or after the first read's ``Position`` was current at some time since that read began. So a
transaction may take effect there. Unlike stale reads, these remove overdue keys.
"""

from raftkv.database.authorized import AuthorizedDatabase, Database
from raftkv.database.reads import Reader, begin_read
from raftkv.protocol.positions import Position
from raftkv.state_machine.commands.feature_levels import TRANSACTION_READS_LEVEL
from raftkv.state_machine.engine.machine import KvMachine


def get_position(database: Database, revision: int, earlier: Position | None = None) -> Position | None:
    """Return the position of a read that has just seen ``revision``, or None if later reads can't use it.

    With ``earlier``, a result also confirms that the revisions of both belong to the same history.
    """
    if not _accepts_positions(_get_machine(database), earlier):
        return None
    return Position(database.node_interface.applied_index, revision)


async def begin_read_at(database: Database, deadline: float, position: Position | None) -> Reader:
    """Like a linearizable ``begin_read``, but with no read barrier if this node has reached ``position``."""
    if position is not None and _has_reached(database, position):
        return await begin_read(database, deadline, barrier=_passed_barrier())
    return await begin_read(database, deadline)


async def _passed_barrier() -> None:
    """Stand in for the barrier of the earlier read."""


def _has_reached(database: Database, position: Position) -> bool:
    node = database.node_interface
    return (
        _accepts_positions(_get_machine(database), position)
        and node.applied_index >= position.log_index
        and database.revision >= position.revision
        # As for a stale read, the node must be a member of a cluster that hasn't been replaced.
        and node.staleness_ms() is not None
        and not node.fence_reason
    )


def _accepts_positions(machine: KvMachine, earlier: Position | None) -> bool:
    return (
        machine.feature_level >= TRANSACTION_READS_LEVEL
        # Each group has its own log.
        and machine.shards is None
        # An import adds changes to revisions that exist already.
        and not machine.etcd.last_import.is_running
        # A restore starts a new log, and brings back older versions.
        and (earlier is None or earlier.revision >= machine.store.restored_revision)
    )


def _get_machine(database: Database) -> KvMachine:
    return (database._database if isinstance(database, AuthorizedDatabase) else database)._machine
