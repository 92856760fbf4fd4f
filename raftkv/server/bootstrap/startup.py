"""Loads the data that a node starts with: it recovers the log from disk, and restores the state machine from
the newest snapshot.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from raftkv import __version__
from raftkv.base.logs import get_logger
from raftkv.config import Config
from raftkv.consensus.election import RaftElection
from raftkv.consensus.log import Log
from raftkv.consensus.membership import MembershipHistory, decode_membership
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.paxos import PaxosElection
from raftkv.consensus.types import (
    NO_MEMBERS,
    NO_SNAPSHOT,
    HardState,
    LogEnd,
    Membership,
    RaftLimits,
    SnapshotMeta,
)
from raftkv.errors import FatalNodeError
from raftkv.server.environment import NodeEnvironment
from raftkv.state_machine.engine.custom_chunks import StateMachineMismatch
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import UnknownSnapshotVersion
from raftkv.storage.discard_marker import DiscardedLogError
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity, record_incarnation, replace_member_advice
from raftkv.storage.manifest import try_read_manifest
from raftkv.storage.repair import execute_repair, plan_repair, remove_discarded_files
from raftkv.storage.salvage import NotRepairable
from raftkv.storage.segment import (
    EXIT_CONFIG,
    EXIT_CORRUPT,
    CorruptionError,
    corruption_error,
    newer_format_error,
    parse_segment_names,
)
from raftkv.storage.snapshot_files import SnapshotStore
from raftkv.storage.startup import OpenedStorage, open_storage
from raftkv.storage.wal import Wal

logger = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class StartupState:
    """The data that a node starts with."""

    # The node's identity, which already includes this start.
    identity: NodeIdentity

    files: FileSystem
    wal: Wal
    incarnation: int
    hard_state: HardState

    # The log in memory, without the entries that are no longer needed.
    log: Log

    # The log on disk begins after this entry.
    wal_boundary: SnapshotMeta

    machine: KvMachine
    snapshots: SnapshotStore

    # The last entry that ``machine`` has applied, or NO_SNAPSHOT if the machine is empty.
    applied: SnapshotMeta

    # The membership in force at ``applied``.
    membership: Membership

    # The size of the loaded snapshot's file, or 0 without a snapshot.
    snapshot_bytes: int

    # Where the log ended before it was damaged. See ``storage/repair.py``.
    lost_end: LogEnd

    # The damage that this start has found, each with its file, offset and problem.
    corruption_findings: tuple[str, ...]


def load_startup_state(
    config: Config, files: FileSystem, identity: NodeIdentity, machine: KvMachine | None = None
) -> StartupState:
    """Recover the data directory, which the caller has locked, into ``machine``, which must be empty. This
    takes seconds for a million keys, so don't block an event loop. Raises ``FatalNodeError`` or
    ``CustomMachineError``.
    """
    directory = config.data_dir
    owner = identity.owner
    if (
        not parse_segment_names(files.list_directory(directory))
        and try_read_manifest(files, directory, owner)[0] is None
    ):
        raise FatalNodeError(
            f"{directory}: the log is missing, and with it what {owner.node_id} has promised. "
            f"{replace_member_advice(owner.node_id)}",
            EXIT_CORRUPT,
        )
    opened, repaired = _open_or_repair_storage(config, files, identity)
    for where in opened.quarantined:
        logger.error("Snapshot is damaged: renamed it, using an older one", where=where)
    findings = (repaired,) if repaired else opened.quarantined
    if opened.manifest_corruption:
        logger.error("The manifest is damaged: replaced it. Check the disk", where=opened.manifest_corruption)
        findings += (opened.manifest_corruption,)
    machine = KvMachine() if machine is None else machine
    machine.work_limit = config.work_limit
    applied = opened.snapshot or NO_SNAPSHOT
    durable = opened.recovery.log
    entries = len(durable.entries)
    log = Log(durable.entries, durable.boundary)
    begin = min(applied.index, log.find_compaction_index(config.snapshot_margin_bytes))
    if begin > log.boundary.index:
        log.compact(begin)

        # Free these entries before the snapshot is loaded, so that it reuses their memory.
        del durable.entries[: begin - durable.boundary.index]

    # Without a snapshot, the members come from the log's first entry.
    membership = NO_MEMBERS
    size_bytes = 0
    if opened.snapshot is not None:
        try:
            membership, size_bytes = restore_machine(machine, opened.snapshots, opened.snapshot)
        except Exception:
            opened.wal.close()
            raise
    _log_recovery_summary(config, opened, applied, entries)
    registered = MembershipHistory(membership, applied.index, durable.entries).current.get_incarnation(
        owner.node_id
    )
    # NB: until a new member has caught up, its log may have a former member with the same id.
    number = registered.number if registered and registered.directory == identity.directory else 0
    try:
        identity = record_incarnation(files, directory, identity, opened.wal.incarnation, number)
    except FatalNodeError:
        opened.wal.close()
        raise
    return StartupState(
        identity=identity,
        files=files,
        wal=opened.wal,
        incarnation=opened.wal.incarnation,
        hard_state=durable.hard_state,
        log=log,
        wal_boundary=durable.boundary,
        machine=machine,
        snapshots=opened.snapshots,
        applied=applied,
        membership=membership,
        snapshot_bytes=size_bytes,
        lost_end=durable.lost_end,
        corruption_findings=findings,
    )


def _open_or_repair_storage(
    config: Config, files: FileSystem, identity: NodeIdentity
) -> tuple[OpenedStorage, str]:
    """Open the log and the snapshots, after a repair if needed. Also returns the damage, or ""."""
    directory = config.data_dir
    owner = identity.owner
    open_files = partial(
        open_storage,
        files,
        directory,
        owner.cluster_id,
        owner.node_id,
        segment_bytes=config.segment_bytes,
        repeats_state=config.repair,
    )
    try:
        return open_files(), ""
    except CorruptionError as error:
        if not config.repair:
            raise

        # Drop the traceback, because it holds all entries that were read.
        damage = error.with_traceback(None)
    is_discarded = isinstance(damage, DiscardedLogError)
    if is_discarded:
        remove_discarded_files(files, directory, owner)
    try:
        repair = plan_repair(files, directory, identity)
    except NotRepairable as obstacle:
        logger.error("The damage can't be repaired", reason=str(obstacle))
        raise damage from None
    if is_discarded:
        logger.warning("The log was discarded because the disk was full: getting the data from the leader")
    else:
        logger.error(
            "The data is damaged, repairing it. Check the disk",
            where=damage.finding,
            kept_index=repair.retained_log_end.last_index,
            needs_other_nodes=repair.needs_peers,
        )
    execute_repair(files, directory, owner, repair, config.segment_bytes)
    del repair
    return open_files(), "" if is_discarded else damage.finding


def make_consensus_node(
    config: Config, begin: StartupState, environment: NodeEnvironment, limits: RaftLimits
) -> ConsensusNode:
    """Create the consensus node that continues from ``begin``."""
    return ConsensusNode(
        config.node_id,
        begin.membership,
        uniform=environment.random.uniform,
        now_ms=environment.clock() * 1000,
        hard_state=begin.hard_state,
        log=begin.log,
        applied=begin.applied.index,
        timing=config.timing,
        limits=limits,
        election=PaxosElection if config.consensus == "paxos" else RaftElection,
        directory=begin.identity.directory,
        lost_end=begin.lost_end,
    )


def restore_machine(
    machine: KvMachine, snapshots: SnapshotStore, meta: SnapshotMeta
) -> tuple[Membership, int]:
    """Load the snapshot into ``machine``. Returns the membership at its end, and the file's size in bytes."""
    restoring = machine.create_restorer()
    with snapshots.open(meta) as reader:
        offset = reader.offset
        try:
            membership = decode_membership(reader.extra)
            for chunk in reader:
                restoring.feed(chunk)
                offset = reader.offset
            restoring.finish()
        except StateMachineMismatch as error:
            raise FatalNodeError(f"{reader.path}: {error}. The data is intact", EXIT_CONFIG) from error
        except UnknownSnapshotVersion as error:
            raise newer_format_error(reader.path, offset, str(error)) from error
        except ValueError as error:
            # The checksums are right, so the file was written with this content.
            raise corruption_error(reader.path, offset, str(error)) from error
        return membership, reader.offset


def _log_recovery_summary(config: Config, opened: OpenedStorage, applied: SnapshotMeta, entries: int) -> None:
    recovery = opened.recovery
    logger.info(
        "Data loaded",
        version=__version__,
        data_dir=str(config.data_dir),
        snapshot_index=applied.index,
        entries=entries,
        log_bytes=recovery.total_bytes,
    )
    if recovery.torn_tail_bytes:
        logger.warning(
            "Removed an incomplete write from the end of the log: it was never acknowledged",
            dropped_bytes=recovery.torn_tail_bytes,
            where=recovery.torn_tail,
        )
