"""Faults of processes, and requests of operators that can disturb a cluster."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftkv.sim.faults.injector import Injector, NoEffect
from raftkv.sim.faults.operators import draw_change
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import Tear

POLL_MS = 5.0


class ProcessFaults:
    def __init__(self, injector: Injector) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan

        # This many faults wait to strike between two slices of a command.
        self._strikes = 0

    def power_cut(self) -> None:
        self._injector.pick().power_cut(self._injector.random.choice(list(Tear)))

    def power_cut_in_write(self) -> None:
        server = self._injector.pick()
        server.files.calls_until_power_cut = self._injector.random.randrange(10)

    def kill(self) -> None:
        self._injector.pick().kill()

    def strike_in_slice(self) -> None:
        self._strikes += 1

    def on_slice(self, server: SimServer) -> None:
        """Sometimes crashes the node or requests a snapshot. Called between two slices of a command."""
        injector = self._injector
        if self._strikes and not injector.stopped and injector.random.random() < 0.2:
            self._strikes -= 1
            if server.takes_requests and injector.random.random() < 0.5:
                injector.fail_soon(server, "snapshot requested between slices", SimServer.take_snapshot)
            else:
                crash = injector.random.choice((injector.cut_power, SimServer.kill))
                injector.fail_soon(server, "crash between slices", crash)

    def mass_power_cut(self) -> None:
        share = self._injector.random.choice((0.5, 1.0))
        tear = self._injector.random.choice(list(Tear))
        for server in self._injector.running():
            if self._injector.random.random() < share:
                server.power_cut(tear)

    def pause(self) -> None:
        server = self._injector.pick()
        server.pause()
        self._injector.after_outage(server.resume)

    def pause_all(self) -> None:
        """Pauses all processes, as if the host of all virtual machines were suspended."""
        servers = self._injector.running()
        for_ms = self._injector.random.uniform(0.5, 4) * self._plan.timing.election_timeout_max_ms
        for server in servers:
            server.pause()
        self._injector.after(for_ms, partial(self._resume, servers))
        if not servers:
            raise NoEffect

    def _resume(self, servers: list[SimServer]) -> None:
        for server in servers:
            server.resume()

    def stop(self) -> None:
        server = self._injector.pick()
        if server.is_stopping:
            raise NoEffect
        server.stop()

    def rolling_restart(self) -> None:
        """Restarts all nodes, as in an upgrade, but without waiting until a node has caught up."""
        rest = self._injector.random.sample(self._injector.servers, len(self._injector.servers))
        self._restart_next(rest, self._injector.random.choice((0.0, 0.3)) * self._plan.outage_ms)

    def _restart_next(self, rest: list[SimServer], pause_ms: float) -> None:
        if not rest:
            self._world.probes["rolling restart completed"] += 1
            return
        server = rest.pop()
        self._world.note(f"{server.name}'s turn to be restarted")
        if server.is_up and not server.is_stopping:
            server.stop()
        then = partial(self._injector.after, pause_ms, partial(self._restart_next, rest, pause_ms))
        self._restart_when_ended(server, server.process, then)

    def _restart_when_ended(self, server: SimServer, process: int, then: Callable[[], None]) -> None:
        if server.is_up and server.process == process:
            self._injector.after(POLL_MS, partial(self._restart_when_ended, server, process, then))
        else:
            self._injector.restart(server)
            then()

    def _pick_open(self) -> SimServer:
        server = self._injector.pick()
        if not server.takes_requests:
            raise NoEffect
        return server

    def transfer(self) -> None:
        """Requests a leadership transfer to any node, whatever its state, or to the leader's choice.

        Sometimes it requests several in a row. Then two nodes may become candidates in the same term, both
        for a transfer.
        """
        asked = self._pick_open()
        self._injector.request_transfer(asked, self._injector.random.choice([*self._injector.names, None]))
        for _ in range(self._injector.random.choice((0, 0, 3))):
            pause_ms = self._injector.random.expovariate(1 / self._plan.network.mean_delay_ms)
            target = self._injector.random.choice(self._injector.names)
            self._injector.after(pause_ms, partial(self._injector.request_transfer, asked, target))

    def change_members(self) -> None:
        asked = self._pick_open()
        change = draw_change(self._injector.random, self._injector.names)
        force = self._injector.random.random() < 0.2
        self._world.note(f"{asked.name} is asked for {change}{' by force' if force else ''}")
        asked.change_members(change, force=force, timeout_ms=self._plan.timeout_ms)

    def compact(self) -> None:
        server = self._pick_open()
        revision = server.machine.store.revision - self._plan.features.keep
        if revision > 0:
            server.compact(revision, self._plan.timeout_ms)
