"""Creates the monitors of a node's health: its place in the cluster, its disk, its memory and its state."""

from collections.abc import Awaitable, Callable
from functools import partial

from raftkv.base.logs import get_logger
from raftkv.database.status import DashboardStatus
from raftkv.server.bootstrap import startup
from raftkv.server.environment import NodeContext, NodeEnvironment, TaskIntervals
from raftkv.server.housekeeping import LeaderHousekeeper
from raftkv.server.membership.custom_state_guard import SkippedCustomCommandMonitor
from raftkv.server.monitors.alarms import AlarmMonitor
from raftkv.server.monitors.catch_up import CatchUpMonitor
from raftkv.server.monitors.cluster_conflict import ClusterConflictMonitor
from raftkv.server.monitors.corruption import CorruptionMonitor
from raftkv.server.monitors.data_dir import DataDirMonitor
from raftkv.server.monitors.data_loss import DataLossMonitor
from raftkv.server.monitors.disk_reports import LocalDiskSpace
from raftkv.server.monitors.disk_space import DiskSpaceMonitor
from raftkv.server.monitors.divergence import DivergenceMonitor
from raftkv.server.monitors.log_monitor import StuckLogMonitor
from raftkv.server.monitors.memory import MemoryMonitor
from raftkv.server.monitors.rejection import NodeRejectionMonitor
from raftkv.server.snapshots.jobs import SnapshotSubsystem

logger = get_logger(__name__)


class HealthMonitors:
    """The monitors that report a problem, repair it, or stop the node."""

    def __init__(
        self,
        context: NodeContext,
        startup_state: startup.StartupState,
        environment: NodeEnvironment,
        *,
        snapshots: SnapshotSubsystem,
        housekeeper: LeaderHousekeeper,
        is_first_start: bool,
        on_fatal: Callable[[BaseException], None],
        on_removed: Callable[[], None],
        on_disk_space_measured: Callable[[LocalDiskSpace], None],
    ) -> None:
        self._network = context.network
        self._uses_zab = context.config.consensus == "zab"
        coordinator = snapshots.coordinator

        # The node's place in the cluster.
        self._data_loss = DataLossMonitor(context)
        self.rejection = NodeRejectionMonitor(context, on_fatal, on_removed)
        self.cluster_conflict = ClusterConflictMonitor(
            context, startup_state.files, on_fatal, is_first_start=is_first_start
        )

        # The disk. Each of these monitors has its own I/O thread.
        self._disk_space_thread = environment.create_io_thread("raftkv-disk-space")
        self._disk_space = DiskSpaceMonitor(
            context, coordinator, self._disk_space_thread, on_disk_space_measured
        )
        self._scrub_thread = environment.create_io_thread("raftkv-scrub")
        self.corruption = CorruptionMonitor(context, startup_state, coordinator, self._scrub_thread)
        self._data_dir_thread = environment.create_io_thread("raftkv-data-dir")
        self._data_dir = DataDirMonitor(
            context, startup_state.wal, environment.data_dir_lock, self._data_dir_thread
        )

        # Memory, the log and the state machine.
        self.memory = MemoryMonitor(context, coordinator, housekeeper)
        self.divergence = DivergenceMonitor(context, on_fatal)
        self.catch_up = CatchUpMonitor(context, snapshots)
        self.stuck_log = StuckLogMonitor(context)
        self.alarms = AlarmMonitor(context.machine)
        self.skipped_commands = SkippedCustomCommandMonitor(context)

    def start(self) -> None:
        """Run the initial checks, before the network starts."""
        if self._uses_zab:
            logger.warning(
                "Zab is for study and comparison: it elects more slowly than Raft, and fails in some partial "
                "partitions. In production, use --consensus raft"
            )
        self.cluster_conflict.on_membership_changed()
        self.memory.update_limits()

    def background_tasks(self, intervals: TaskIntervals) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return the loops that every node needs, by task name, for the caller to run."""
        space = self._disk_space
        return {
            "measure_disk_space": partial(space.run_periodically, space.measure, intervals.disk_space_s),
            "free_disk_space": partial(space.run_periodically, space.reclaim_space, intervals.disk_space_s),
            "check_data_dir": self._data_dir.run,
        }

    def after_status_report(self, get_status: Callable[[], DashboardStatus]) -> None:
        """Run the periodic checks that depend on the node's peers."""
        self.memory.update_limits()
        self.rejection.check()
        self._data_loss.check(get_status)
        self.divergence.compare_checksums(self._network.get_peer_views())

    def close(self) -> None:
        self._disk_space_thread.close()
        self._scrub_thread.close()
        self._data_dir_thread.close()
