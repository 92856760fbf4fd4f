"""Process faults (crashes, pauses and restarts), and operator requests that can disrupt a cluster."""

from collections.abc import Callable
from functools import partial

from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.faults.operators import draw_membership_change
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TornWriteMode

POLL_INTERVAL_MS = 5.0
_POWER_CUT_WITHIN_CALLS = 10

_FAULT_PER_SLICE_PROBABILITY = 0.2
_SNAPSHOT_INSTEAD_OF_CRASH_PROBABILITY = 0.5
_FORCED_CHANGE_PROBABILITY = 0.2


class ProcessFaults:
    """Each ``inject_<kind>`` method starts one kind of fault, or raises ``FaultNotApplicable``."""

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan

        self._queued_mid_apply_faults = 0

    def inject_power_cut(self) -> None:
        self._injector.pick_running_server().cut_power(self._injector.random.choice(list(TornWriteMode)))

    def inject_power_cut_in_write(self) -> None:
        """Make a server lose power within its next few mutating file system calls."""
        server = self._injector.pick_running_server()
        server.files.calls_until_power_cut = self._injector.random.randrange(_POWER_CUT_WITHIN_CALLS)

    def inject_kill(self) -> None:
        self._injector.pick_running_server().kill()

    def inject_strike_in_slice(self) -> None:
        """Queue a crash or snapshot request, to be injected while a large command is partly applied."""
        self._queued_mid_apply_faults += 1

    def maybe_inject_mid_apply_fault(self, server: SimServer) -> None:
        """Randomly inject a queued fault. Called between the time slices in which a command is applied."""
        injector = self._injector
        if not self._queued_mid_apply_faults or injector.is_stopped:
            return
        if injector.random.random() < _FAULT_PER_SLICE_PROBABILITY:
            self._queued_mid_apply_faults -= 1
            if server.accepts_requests and injector.random.random() < _SNAPSHOT_INSTEAD_OF_CRASH_PROBABILITY:
                injector.disrupt_after_current_event(
                    server, "snapshot requested between slices", SimServer.take_snapshot
                )
            else:
                crash = injector.random.choice((injector.cut_power, SimServer.kill))
                injector.disrupt_after_current_event(server, "crash between slices", crash)

    def inject_mass_power_cut(self) -> None:
        """Cut the power of about half of the servers, or of all of them."""
        probability = self._injector.random.choice((0.5, 1.0))
        torn_write_mode = self._injector.random.choice(list(TornWriteMode))
        for server in self._injector.running_servers():
            if self._injector.random.random() < probability:
                server.cut_power(torn_write_mode)

    def inject_pause(self) -> None:
        server = self._injector.pick_running_server()
        server.pause()
        self._injector.call_after_outage(server.resume)

    def inject_pause_all(self) -> None:
        """Pause all processes, as if the host of their virtual machines were suspended."""
        servers = self._injector.running_servers()
        duration_ms = self._injector.random.uniform(0.5, 4) * self._plan.timing.election_timeout_max_ms
        for server in servers:
            server.pause()
        self._injector.call_later(duration_ms, partial(self._resume_servers, servers))
        # Nothing was paused, so this doesn't count as a fault.
        if not servers:
            raise FaultNotApplicable

    def _resume_servers(self, servers: list[SimServer]) -> None:
        for server in servers:
            server.resume()

    def inject_stop(self) -> None:
        """Shut down a node gracefully, as SIGTERM does."""
        server = self._injector.pick_running_server()
        if server.is_stopping:
            raise FaultNotApplicable
        server.stop()

    def inject_rolling_restart(self) -> None:
        """Restart all nodes one by one, as in an upgrade, but without waiting for each to catch up."""
        injector = self._injector
        shuffled_servers = injector.random.sample(injector.servers, len(injector.servers))
        delay_between_restarts_ms = injector.random.choice((0.0, 0.3)) * self._plan.outage_ms
        self._continue_rolling_restart(shuffled_servers, delay_between_restarts_ms)

    def _continue_rolling_restart(self, remaining: list[SimServer], delay_ms: float) -> None:
        if not remaining:
            # Probes count the situations that a simulation has covered.
            self._world.probes["rolling restart completed"] += 1
            return
        server = remaining.pop()
        self._world.trace(f"{server.name}'s turn to be restarted")
        if server.is_up and not server.is_stopping:
            server.stop()
        restart_next = partial(self._continue_rolling_restart, remaining, delay_ms)
        schedule_next_restart = partial(self._injector.call_later, delay_ms, restart_next)
        self._restart_after_exit(server, server.process_number, schedule_next_restart)

    def _restart_after_exit(
        self, server: SimServer, process_number: int, on_restarted: Callable[[], None]
    ) -> None:
        """Poll until the server's process ``process_number`` has exited, and then start a new process."""
        if server.is_up and server.process_number == process_number:
            self._injector.call_later(
                POLL_INTERVAL_MS, partial(self._restart_after_exit, server, process_number, on_restarted)
            )
        else:
            self._injector.restart_if_down(server)
            on_restarted()

    def _pick_server_accepting_requests(self) -> SimServer:
        server = self._injector.pick_running_server()
        if not server.accepts_requests:
            raise FaultNotApplicable
        return server

    def inject_transfer(self) -> None:
        """Request a leadership transfer to a random node in any state, or to the leader's own choice.

        Sometimes request several transfers in quick succession, which can make two transfer targets campaign
        in the same term.
        """
        server = self._pick_server_accepting_requests()
        injector = self._injector
        injector.request_leadership_transfer(server, injector.random.choice([*injector.server_names, None]))
        # One time in three, more requests follow.
        extra_request_count = injector.random.choice((0, 0, 3))
        for _ in range(extra_request_count):
            delay_ms = injector.random.expovariate(1 / self._plan.network.mean_delay_ms)
            target = injector.random.choice(injector.server_names)
            injector.call_later(delay_ms, partial(injector.request_leadership_transfer, server, target))

    def inject_change_members(self) -> None:
        server = self._pick_server_accepting_requests()
        change = draw_membership_change(self._injector.random, self._injector.server_names)
        force = self._injector.random.random() < _FORCED_CHANGE_PROBABILITY
        self._world.trace(f"{server.name} is asked for {change}{' by force' if force else ''}")
        server.change_members(change, force=force, timeout_ms=self._plan.request_timeout_ms)

    def inject_compact(self) -> None:
        """Compact the key history, retaining the latest ``features.retained_changes`` revisions."""
        server = self._pick_server_accepting_requests()
        revision = server.machine.store.revision - self._plan.features.retained_changes
        if revision > 0:
            server.compact(revision, self._plan.request_timeout_ms)
