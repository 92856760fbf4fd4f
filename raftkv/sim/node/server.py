"""A simulated server: a disk that survives restarts, and the successive processes of one node.

Each process runs the real node (``server/runtime.py``) on its own virtual event loop, in a
``SimEnvironment``. The server reports what the node stores and applies to the simulation's checkers, and
counts rare situations in ``world.probes``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from raftkv.archive.file import ArchiveFile
from raftkv.base.exit_codes import EXIT_CORRUPT
from raftkv.config import Address, Config
from raftkv.consensus.messages import Envelope
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import InvariantViolation, MembershipChange, NodeId, PromoteLearner, SnapshotMeta
from raftkv.database import NodeDatabase
from raftkv.database.sharding.locator import GroupTransport
from raftkv.errors import FatalNodeError, RaftkvError
from raftkv.replica.replica import Replica
from raftkv.server.bootstrap.initial_members import BootstrapParticipant
from raftkv.server.bootstrap.joining import join_or_bootstrap
from raftkv.server.bootstrap.startup import StartupState, load_startup_state
from raftkv.server.environment import FrontEnd
from raftkv.server.host.secrets import NodeSecrets
from raftkv.server.service import NodeService
from raftkv.sim.node.archive import SimArchiveStorage
from raftkv.sim.node.bootstrap import DATA_DIRECTORY, build_node_config
from raftkv.sim.node.checked_node import BAD_DISK_EXIT_CODES, CheckedNode, ObservedKvMachine
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.node.discovery import SimDiscovery
from raftkv.sim.node.disk import SimLogWriter
from raftkv.sim.node.host import FsyncGate
from raftkv.sim.node.io_thread import SimIoThread
from raftkv.sim.node.peers import SimPeerTransport
from raftkv.sim.world.durable import DiskCopy, ExpectedDiskState
from raftkv.sim.world.files import PowerCut, SimFileSystem, TornWriteMode
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.world import Callback
from raftkv.state_machine.commands.commands import Compact, encode
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.commands.results import PostponedResult
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.datadir import LOCK_NAME
from raftkv.storage.files import FileLock
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.snapshot import SnapshotReader
from raftkv.storage.wal import Wal
from raftkv.transport.events import PeerCallbacks
from raftkv.transport.wire.control_frames import Hello

DRAIN_POLL_INTERVAL_S = 0.005

# The Unix time on a correct wall clock at the start of a run.
EPOCH_MS = 1_800_000_000_000

# How often the host of a process that has exited refuses connections.
_REFUSAL_PROBABILITY = 0.5

ServiceCall = Callable[[NodeService, float], Awaitable[object]]
"""A function that makes a request to a node, given the node's service and a deadline."""


class ProcessSetupHooks(Protocol):
    """Hooks with which a simulation customizes each new process. See ``Simulation`` for the methods."""

    node_class: type[CheckedNode]
    draw_consensus_algorithm: Callable[[], str]

    def make_loop(
        self, name: str, clock_rate: float, get_disk_wait_s: Callable[[], float]
    ) -> VirtualLoop: ...

    def make_front_end(self, server: SimServer, config: Config, database: NodeDatabase) -> FrontEnd: ...

    def prepare_state_machine(self, machine: KvMachine) -> None: ...

    def make_group_transport(self, server: SimServer) -> GroupTransport | None: ...


class SimServer:
    """A simulated computer with a disk, which starts, pauses and terminates the processes of its node."""

    def __init__(
        self,
        name: NodeId,
        context: SimClusterContext,
        simulation: ProcessSetupHooks,
        servers: Mapping[NodeId, SimServer],
        expected_disk: ExpectedDiskState,
    ) -> None:
        """Create a server that is down. ``servers`` will contain all servers of the cluster."""
        self.name = name
        self.context = context
        self.simulation = simulation
        self.servers = servers
        self.expected_disk = expected_disk
        self.files = SimFileSystem(context.world.random, self._on_directory_synced)
        self.archive = SimArchiveStorage(self.files)

        # The server's wall clock is ahead by this much.
        self.clock_skew_ms = 0.0
        # The total time for which the server was suspended, which its event loops don't count.
        self.suspended_ms = 0.0

        # The number of processes started so far, which identifies the current process.
        self.process_number = 0
        self.is_up = False
        self.is_listening = False
        self.is_stopping = False  # after SIGTERM
        # Whether the host answers with a refusal while no process runs, instead of dropping the packets.
        self.refuses_connections = False
        # The virtual time at which the last pause ended.
        self.resumed_at_ms = 0.0

        self.extra_fsync_delay_ms = 0.0
        # Faults use these gates to make all fsyncs hang, or only the thread that writes snapshots.
        self.fsync_gate = FsyncGate(context.world, name, self.run_in_thread)
        self.snapshot_gate = FsyncGate(context.world, name, self.run_in_thread)

        # The number of snapshots installed from other nodes, across all processes.
        self.installed_snapshot_count = 0

        # Each new process replaces the following objects.
        self._main_task: asyncio.Task[None] | None = None
        self.loop = VirtualLoop(context.world)  # type: ignore[abstract]
        self.machine = ObservedKvMachine(self._on_batch_applied)
        self.node: CheckedNode | None = None
        self.consensus: ConsensusNode | None = None
        self.log_writer: SimLogWriter | None = None
        self.peer_transport: SimPeerTransport | None = None
        self.front_end: FrontEnd | None = None

        # Set only while the cluster is being bootstrapped.
        self.bootstrap: BootstrapParticipant | None = None

        # Whether the disk was replaced with an empty disk or an older copy.
        self.has_replaced_disk = False

        # Whether all members can detect the replacement, and must therefore reject this server.
        self.has_detectably_replaced_disk = False

        # Whether the node joins an existing cluster, instead of bootstrapping as an initial member.
        self.starts_as_new_member = False

        # If set, a new member starts with ``--add-self`` and this peer address.
        self.add_self_address: Address | None = None

        # Counts only log entries that contain commands.
        self._applied_batch_count = 0

    # -- the process ---------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a process, unless one is already running."""
        if self.is_up:
            return
        plan = self.context.plan
        world = self.context.world
        self.process_number += 1
        self.is_up = True
        self.is_stopping = False
        self.refuses_connections = False
        self.is_listening = False
        # Clamping gives a third of the clocks the maximum drift, the worst case for time-dependent code.
        drift_fraction = max(-1.0, min(world.random.uniform(-1.5, 1.5), 1.0))
        clock_rate = 1 + plan.clock_drift * drift_fraction
        self.loop = self.simulation.make_loop(self.name, clock_rate, self._estimate_total_fsync_s)
        self.loop.set_exception_handler(self._on_loop_exception)

        # Startup writes to the disk too, so it blocks while the disk is hung.
        self.fsync_gate.call_when_unblocked(partial(self.loop.post_external_callback, self._start_main_task))

    def _start_main_task(self) -> None:
        self._main_task = self.loop.create_task(self._run_process(), name=self.name)
        self._main_task.add_done_callback(self._on_main_task_done)

    async def _run_process(self) -> None:
        """Run the main task of the process, like ``server/process.py``."""
        plan = self.context.plan
        host = self.context.client_host(self.name)
        consensus_algorithm = self.simulation.draw_consensus_algorithm()
        config = build_node_config(
            plan,
            self.name,
            host,
            consensus_algorithm,
            joins=self.starts_as_new_member,
            add_self_address=self.add_self_address,
        )
        lock = self.files.lock(DATA_DIRECTORY / LOCK_NAME)
        while True:
            must_rejoin = await self._run_node(config, lock)
            if not must_rejoin:
                return
            self.node = self.consensus = self.peer_transport = None

    async def _run_node(self, config: Config, lock: FileLock) -> bool:
        """Run the node until it stops, and return whether it must rejoin its cluster."""
        plan = self.context.plan
        try:
            identity = await join_or_bootstrap(config, self.files, nullcontext(SimDiscovery(self)))
        except FatalNodeError as error:
            self._assert_join_failure_is_expected(error)
            raise
        # If this is the first start from this disk, the cluster has just admitted the node.
        if self.expected_disk.is_blank:
            self.context.safety_checker.record_and_check_identity(
                self.name, identity, joins=self.starts_as_new_member
            )
            # A new member replaces one that lost its disk, so its disk counts as replaced until it becomes a
            # voter (see ``MemberReplacer``).
            self.has_replaced_disk = self.starts_as_new_member
            self.has_detectably_replaced_disk = False
        startup = self._recover_from_disk(config, identity)
        self.node = self.simulation.node_class(
            config,
            startup,
            SimEnvironment(self, config, lock),
            limits=plan.limits,
            replica_limits=plan.replica_limits,
            intervals=plan.intervals,
        )
        self.node.attach_to_server(self)
        self.consensus = self.node.replica.node
        self.context.safety_checker.check_stored_commit(self.consensus, startup.stored_commit)
        self.check_state_machine(full_state=True)
        await self.node.run()
        return self.node.must_rejoin

    def _assert_join_failure_is_expected(self, error: FatalNodeError) -> None:
        """Raise ``InvariantViolation`` unless a fault explains why the node couldn't join or bootstrap."""
        if error.exit_code in BAD_DISK_EXIT_CODES:
            self.context.world.probes["start failed on a bad disk"] += 1
        elif self.has_replaced_disk or self.context.is_join_rejection_expected(self.name):
            self.context.world.probes["lost disk rejected"] += 1
        else:
            raise InvariantViolation(f"identity: {self.name} is rejected: {error}")

    def _recover_from_disk(self, config: Config, identity: NodeIdentity) -> StartupState:
        """Load the startup state from the disk, and check it against the data known to be durable."""
        corrupt_files = self.files.list_corrupt_files()
        file_names = self.files.list_directory(DATA_DIRECTORY)
        is_recoverable = self.expected_disk.can_start_without_repair(file_names, corrupt_files)
        self._reset_state_machine()
        work_limit = self.context.world.random.choice(self.context.plan.features.work_limits)

        # An interrupted repair may leave the disk corrupt, so failures are allowed until a startup succeeds.
        if config.repair and not is_recoverable:
            self.expected_disk.needs_startup_repair = True
        must_succeed = is_recoverable and not self.expected_disk.needs_startup_repair
        try:
            startup = load_startup_state(config, self.files, identity, self.machine)

            # Set the limit directly, because ``Config.work_limit`` would increase a small one.
            self.machine.work_limit = work_limit
        except PowerCut:
            self.expected_disk.record_interrupted_startup(
                self.files.list_directory(DATA_DIRECTORY), corrupt_files
            )
            raise
        except FatalNodeError as error:
            is_corrupt = error.exit_code == EXIT_CORRUPT
            is_expected = error.exit_code in BAD_DISK_EXIT_CODES or (is_corrupt and not must_succeed)
            if not is_expected:
                raise AssertionError(f"{self.name} can't start from an intact disk: {error}") from error
            self.context.world.probes["damage refused" if is_corrupt else "start failed on a bad disk"] += 1
            raise

        self._check_and_record_startup(config, startup, corrupt_files)
        return startup

    def _reset_state_machine(self) -> None:
        """Replace the state machine with an empty one."""
        self.machine = ObservedKvMachine(self._on_batch_applied)
        self.simulation.prepare_state_machine(self.machine)
        # Large commands are applied a slice of rows at a time. Vary the slice size by server and process.
        slice_sizes = self.context.plan.features.slice_rows
        name_hash = int.from_bytes(self.name.encode())
        size_index = (self.process_number + name_hash) % len(slice_sizes)
        self.machine.store.rows_per_slice = slice_sizes[size_index]

    def _check_and_record_startup(
        self, config: Config, startup: StartupState, corrupt_files: list[str]
    ) -> None:
        """Report the loaded state to the checkers. ``corrupt_files`` were corrupt before it was loaded."""
        unrepaired_files = self.files.list_corrupt_files() if config.repair else corrupt_files
        if any(name.endswith(".log") for name in unrepaired_files):
            raise AssertionError(f"{self.name} starts with a corrupt log")
        snapshot = startup.last_applied if startup.last_applied.index else None
        if self.expected_disk.needs_startup_repair:
            self.context.safety_checker.check_repair(self.name, startup)
        self.expected_disk.record_successful_startup(
            self.files.list_directory(DATA_DIRECTORY), corrupt_files, snapshot
        )
        self.context.safety_checker.check_and_record_restart(self.name, startup, snapshot)
        self.context.time_checker.on_node_started(self.name)
        self._applied_batch_count = self.context.safety_checker.batch_count_at_index[
            startup.last_applied.index
        ]
        if snapshot is not None:
            self.context.world.probes["start from a snapshot"] += 1
        elif any(name.endswith(".snap") for name in corrupt_files):
            self.context.world.probes["log used without its snapshot"] += 1
        self.context.world.record_timeline_event(self.name, "starts", state="running")

    def _on_main_task_done(self, task: asyncio.Task[None]) -> None:
        """Handle the exit of a process that wasn't killed."""
        error = None if task.cancelled() else task.exception()
        if isinstance(error, PowerCut):
            terminate: Callback = self._cut_power_with_random_torn_writes
        elif error is None:
            terminate = partial(self._terminate_process, "stops", torn_writes=None)
        elif isinstance(error, FatalNodeError):
            if self.node is not None and error.exit_code in BAD_DISK_EXIT_CODES:
                self.context.world.probes["disk failure stopped a node"] += 1
            terminate = partial(self._terminate_process, f"stops: {error}", torn_writes=None)
        else:
            self.context.world.fail(error)
            return
        self.loop.call_later_in_simulated_thread(0.0, terminate)

    def _on_loop_exception(self, loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
        """Fail the run if an event loop callback raised an exception, which indicates a bug.

        Other errors are ignored, because reporting them depends on the garbage collector.
        """
        is_from_callback = "handle" in details
        if is_from_callback:
            self.context.world.fail(details["exception"])

    def cut_power(self, torn_writes: TornWriteMode) -> None:
        """Simulate a power cut. ``torn_writes`` determines what remains of unsynced data."""
        self._terminate_process(f"loses power, {torn_writes.value}", torn_writes)

    def _cut_power_with_random_torn_writes(self) -> None:
        self.cut_power(self.context.world.random.choice(list(TornWriteMode)))

    def kill(self) -> None:
        """Simulate SIGKILL, if a process is running."""
        if self.is_up:
            self._terminate_process("is killed", torn_writes=None)

    def _terminate_process(self, description: str, torn_writes: TornWriteMode | None) -> None:
        """Terminate the process. Unless ``torn_writes`` is None, the server also loses power."""
        self.context.world.record_timeline_event(self.name, description, state="down")
        if self.expected_disk.is_blank:
            self.context.world.probes["initial member ended before it joined"] += 1
        self.is_up = self.is_listening = False
        self.loop.kill()
        self.fsync_gate.drop_blocked_calls()
        self.snapshot_gate.drop_blocked_calls()
        self.archive.close_file()
        self.node = self.consensus = self.peer_transport = self.bootstrap = None
        if torn_writes is None:
            self.files.on_process_death()
            # A stopped container loses its address, and a firewall may drop the packets.
            self.refuses_connections = self.context.world.random.random() < _REFUSAL_PROBABILITY
        else:
            self.files.lose_power(torn_writes)
        self.context.on_server_exit(self.name)

    def stop(self) -> None:
        """Simulate SIGTERM."""
        self.is_stopping = True
        self.context.world.record_timeline_event(self.name, "is told to stop")
        if self.node is not None:
            self.loop.post_external_callback(self.node.stop, "SIGTERM")
        elif self._main_task is not None:
            self.loop.post_external_callback(self._main_task.cancel)

    @property
    def is_impaired(self) -> bool:
        """Whether a fault keeps this server from storing entries as fast as they arrive."""
        return (
            self.consensus is None
            or self.consensus.is_replication_paused
            or self.loop.is_paused
            or self.fsync_gate.is_hanging
            or self.extra_fsync_delay_ms > 0
            or self.files.is_space_limited
        )

    def pause(self) -> None:
        self.context.world.record_timeline_event(self.name, "is paused", state="paused")
        self.loop.pause()

    def resume(self) -> None:
        if self.loop.is_paused:
            self.context.world.record_timeline_event(self.name, "continues", state="running")
            self.resumed_at_ms = self.context.world.now_ms
            self.loop.resume()

    # -- threads and the disk ------------------------------------------------------------------------------

    def run_in_thread(self, delay_ms: float, call: Callback) -> None:
        """Run ``call`` outside the event loop after ``delay_ms``, unless the process has exited by then."""

        def run() -> None:
            try:
                call()
            except PowerCut:
                self._cut_power_with_random_torn_writes()

        self.loop.call_later_in_simulated_thread(delay_ms / 1000, run)

    def _estimate_total_fsync_s(self) -> float:
        """Return the approximate total duration of all fsyncs so far."""
        return self.files.sync_calls * self.context.plan.fsync_ms / 1000

    def draw_fsync_ms(self) -> float:
        mean_ms = self.context.plan.fsync_ms
        return self.extra_fsync_delay_ms + self.context.world.random.expovariate(1 / mean_ms)

    def copy_disk(self) -> DiskCopy:
        return DiskCopy(self.files.copy_durable_files(), self.expected_disk.copy())

    def replace_disk(self, disk: DiskCopy | None, *, is_detectable_by_all: bool) -> None:
        """Replace the disk with ``disk``, or with an empty disk if None. The server must be down."""
        disk = disk or DiskCopy({}, ExpectedDiskState(self.expected_disk.committed_entries))
        self.files.replace_all_files(disk.files)
        self.archive.delete()
        lost_entries = self.expected_disk.entries if is_detectable_by_all else ()
        self.expected_disk.record_disk_replacement(disk.expected_disk, lost_entries=lost_entries)
        self.has_replaced_disk = True
        self.has_detectably_replaced_disk = is_detectable_by_all

    def _on_directory_synced(self, durable_names: set[str], new_names: set[str]) -> None:
        """Record newly durable snapshots, and check that they match the log and that enough are retained."""
        for name in sorted(name for name in new_names if name.endswith(".snap")):
            path = DATA_DIRECTORY / name
            with SnapshotReader(self.files.open_without_faults(path), path) as reader:
                meta = reader.meta
                self.expected_disk.record_snapshot(meta)
                batch_count = self.context.safety_checker.batch_count_at_index[meta.index]
                self.context.reference_checker.check_snapshot(
                    f"the snapshot of {self.name}", batch_count, list(reader)
                )
            self.context.world.trace(f"{self.name} has a snapshot {meta.index}@{meta.term}")
        if self.expected_disk.is_blank and any(name.endswith(".log") for name in new_names):
            self.context.on_log_created()
        # During startup, ``_recover_from_disk`` checks the files instead.
        if self.node is not None:
            # A node retains two snapshots, but may lose one to a full disk or to a scrub (integrity check).
            is_scrubbing_enabled = bool(self.context.plan.scrub_interval_ms)
            may_retain_only_one = self.files.was_space_ever_limited or is_scrubbing_enabled
            self.expected_disk.record_snapshot_pruning(
                durable_names, required_count=1 if may_retain_only_one else 2
            )

    # -- the network and requests --------------------------------------------------------------------------

    def receive_envelopes(self, envelopes: Sequence[Envelope]) -> None:
        if self.peer_transport is not None and self.peer_transport.try_accept_peer(envelopes[0].sender):
            self.loop.post_external_callback(self.peer_transport.callbacks.on_envelopes, envelopes)

    def on_peer_lost(self, peer: NodeId) -> None:
        if self.peer_transport is not None:
            self.context.world.trace(f"{self.name} loses {peer}")
            self.loop.post_external_callback(self.peer_transport.on_connection_lost, peer)

    def receive_status(self, sender: NodeId, status: Mapping[str, Any]) -> None:
        if self.peer_transport is not None and self.peer_transport.try_accept_peer(sender):
            self.peer_transport.registry.record_status(sender, status)

    def take_snapshot(self) -> None:
        self._spawn_request("snapshot", 10_000.0, lambda service, deadline: service.take_snapshot(deadline))

    def transfer_leadership(self, target: NodeId | None, timeout_ms: float) -> None:
        self._spawn_request(
            "transfer", timeout_ms, lambda service, deadline: service.transfer_leadership(target, deadline)
        )

    def put(self, key: bytes, value: bytes, timeout_ms: float) -> None:
        command = encode(Put(key, value))
        self._spawn_request(
            probe_name=None,
            timeout_ms=timeout_ms,
            call=lambda service, deadline: service.propose(command, deadline),
        )

    def compact(self, revision: int, timeout_ms: float) -> None:
        command = encode(Compact(revision))
        self._spawn_request(
            "compaction", timeout_ms, lambda service, deadline: service.propose(command, deadline)
        )

    def change_members(self, change: MembershipChange, *, force: bool, timeout_ms: float) -> None:
        if force and isinstance(change, PromoteLearner):
            self.context.safety_checker.force_promoted_nodes.add(change.node)
        self._spawn_request(
            "membership change",
            timeout_ms,
            lambda service, deadline: service.change_members(change, force=force, deadline=deadline),
        )

    def _spawn_request(self, probe_name: str | None, timeout_ms: float, call: ServiceCall) -> None:
        """Start a request in the background, if the node is running.

        The result is discarded. If ``probe_name`` is given, a probe counts the success or failure.
        """
        if self.node is None:
            return
        service = self.node.service
        probes = self.context.world.probes

        async def request() -> None:
            try:
                await call(service, self.loop.time() + timeout_ms / 1000)
            except RaftkvError:
                outcome = "refused"
            else:
                outcome = "answered"
            if probe_name:
                probes[f"{probe_name} {outcome}"] += 1

        self.loop.spawn(request)

    # -- clocks and status ---------------------------------------------------------------------------------

    @property
    def monotonic_ms(self) -> float:
        """The time on the process's monotonic clock, which may drift from virtual time."""
        return self.loop.time() * 1000

    def wall_clock(self) -> float:
        """Return the Unix time on the server's wall clock, in seconds."""
        return (EPOCH_MS + self.context.world.now_ms + self.clock_skew_ms) / 1000

    def to_world_ms(self, clock_ms: float) -> float:
        """Return the virtual time at which this process's clock reads ``clock_ms``."""
        return self.loop.to_world_ms(clock_ms / 1000)

    @property
    def replica(self) -> Replica | None:
        return None if self.node is None else self.node.replica

    @property
    def is_leader(self) -> bool:
        return self.consensus is not None and isinstance(self.consensus.role, Leader)

    @property
    def has_pending_requests(self) -> bool:
        return self.node is not None and any(self.node.replica.pending_counts.values())

    @property
    def accepts_requests(self) -> bool:
        return self.is_listening and not self.loop.is_paused

    @property
    def has_lost_data(self) -> bool:
        """Whether the disk has lost data that was synced."""
        return self.has_replaced_disk or self.files.has_corruption or self.expected_disk.is_repairing

    # -- the state machine ---------------------------------------------------------------------------------

    def _on_batch_applied(self, time_ms: int, data: bytes, applied: ApplyResult | None) -> None:
        """Compare a batch's results with the reference model's. ``applied`` is None if it was malformed."""
        if applied is not None:
            if applied.results is None:
                self.context.world.probes["duplicate batch dropped"] += 1
            elif any(type(result) is PostponedResult for result in applied.results):
                self.context.world.probes["command postponed"] += 1
        self.context.reference_checker.check_and_record_batch_results(
            self._applied_batch_count, time_ms, data, applied
        )
        self._applied_batch_count += 1

    def on_snapshot_installed(self, meta: SnapshotMeta) -> None:
        """Record that the node is about to replace its state machine with a snapshot from a peer."""
        self.installed_snapshot_count += 1
        self.context.world.probes["snapshot installed"] += 1
        self._applied_batch_count = self.context.safety_checker.batch_count_at_index[meta.index]

    def check_state_machine(self, *, full_state: bool) -> None:
        """Compare the state machine with a reference that has applied the same batches.

        With ``full_state``, compare the entire state, and not only summary values such as the revision and
        checksum. While an entry is partly applied, check instead that no partial command is visible.
        """
        assert self.node is not None
        reference = self.context.reference_checker
        batch_count = self.context.safety_checker.batch_count_at_index[self.node.replica.last_applied]
        if self._applied_batch_count != batch_count:
            raise InvariantViolation(
                f"{self.name} has applied {self._applied_batch_count} of {batch_count} batches"
            )
        if self.node.replica.has_partly_applied_entry:
            machine = self.machine
            reference.ensure_batch_replayed(
                batch_count,
                machine.current_batch_time_ms,
                machine.current_batch_data,
                machine.is_current_batch_new,
            )
            reference.check_no_partial_command_visible(self.name, batch_count, machine)
            # Give the fault injector a chance to interrupt the half-applied entry.
            self.context.on_entry_partly_applied(self.name)
            return
        reference.check_machine(self.name, batch_count, self.machine)
        if full_state:
            reference.check_snapshot(self.name, batch_count, self.machine.export())


class StubFrontEnd:
    """A front end that serves no protocol. It only maintains ``SimServer.is_listening``."""

    def __init__(self, server: SimServer) -> None:
        self._server = server

    async def open(self) -> None:
        self._server.is_listening = True

    async def stop_accepting(self) -> None:
        self._server.is_listening = False

    async def drain(self, timeout_s: float) -> None:
        loop = self._server.loop
        deadline = loop.time() + timeout_s
        while self._server.has_pending_requests and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
        outcome = "with pending requests" if self._server.has_pending_requests else "gracefully"
        self._server.context.world.probes[f"stopped {outcome}"] += 1

    async def shutdown(self) -> None:
        pass


class SimEnvironment:
    """Implements ``server.environment.NodeEnvironment`` for the current process of ``server``."""

    def __init__(self, server: SimServer, config: Config, lock: FileLock) -> None:
        self._server = server
        self._config = config
        self.secrets = NodeSecrets(config)
        self.data_dir_lock = lock
        self.random = server.context.world.random
        self.clock = server.loop.time
        # Only simulations that configure history archives give their nodes a wall clock.
        self.wall_clock = server.wall_clock if server.context.plan.archive_limits_bytes else None
        self.memory_bytes = server.context.plan.memory_bytes

    def get_suspended_s(self) -> float:
        return self._server.suspended_ms / 1000

    def create_log_writer(
        self, wal: Wal, on_failure: Callable[[BaseException], None], on_fsync: Callable[[float], None]
    ) -> SimLogWriter:
        self._server.log_writer = SimLogWriter(self._server, wal, on_failure)
        return self._server.log_writer

    def create_peer_transport(self, local_hello: Hello, callbacks: PeerCallbacks) -> SimPeerTransport:
        self._server.peer_transport = SimPeerTransport(self._server, local_hello, callbacks)
        return self._server.peer_transport

    def create_io_thread(self, name: str) -> SimIoThread:
        return SimIoThread(self._server, name)

    def create_archive_file(self, path: Path, cluster_id: str) -> ArchiveFile:
        return self._server.archive.open(cluster_id)

    def create_group_transport(self) -> GroupTransport | None:
        return self._server.simulation.make_group_transport(self._server)

    def create_front_end(self, database: NodeDatabase) -> FrontEnd:
        self._server.front_end = self._server.simulation.make_front_end(self._server, self._config, database)
        return self._server.front_end
