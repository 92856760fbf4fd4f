"""Faults of processes, and requests of operators that can disturb a cluster."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftkv.sim.faults.injector import Injector, NoEffect
from raftkv.sim.faults.operators import draw_change
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import Tear

POLL_MS = 5.0


class ProcessFaults(Injector):
    def _power_cut(self) -> None:
        self._pick().power_cut(self._random.choice(list(Tear)))

    def _power_cut_in_write(self) -> None:
        server = self._pick()
        server.files.calls_until_power_cut = self._random.randrange(10)

    def _kill(self) -> None:
        self._pick().kill()

    def _mass_power_cut(self) -> None:
        share, tear = self._random.choice((0.5, 1.0)), self._random.choice(list(Tear))
        for server in self._running():
            if self._random.random() < share:
                server.power_cut(tear)

    def _pause(self) -> None:
        server = self._pick()
        server.pause()
        self._after_outage(server.resume)

    def _pause_all(self) -> None:
        """As if the host of all virtual machines were suspended."""
        servers = self._running()
        for_ms = self._random.uniform(0.5, 4) * self._plan.timing.election_timeout_max_ms
        for server in servers:
            server.pause()
        self._after(for_ms, partial(self._resume, servers))
        if not servers:
            raise NoEffect

    def _resume(self, servers: list[SimServer]) -> None:
        for server in servers:
            server.resume()

    def _stop(self) -> None:
        server = self._pick()
        if server.is_stopping:
            raise NoEffect
        server.stop()

    def _rolling_restart(self) -> None:
        """Restart all nodes, as in an upgrade, but without waiting until a node has caught up."""
        rest = self._random.sample(self._servers, len(self._servers))
        self._restart_next(rest, self._random.choice((0.0, 0.3)) * self._plan.outage_ms)

    def _restart_next(self, rest: list[SimServer], pause_ms: float) -> None:
        if not rest:
            self._world.probes["rolling restart completed"] += 1
            return
        server = rest.pop()
        self._world.note(f"{server.name}'s turn to be restarted")
        if server.is_up and not server.is_stopping:
            server.stop()
        then = partial(self._after, pause_ms, partial(self._restart_next, rest, pause_ms))
        self._restart_when_ended(server, server.process, then)

    def _restart_when_ended(self, server: SimServer, process: int, then: Callable[[], None]) -> None:
        if server.is_up and server.process == process:
            self._after(POLL_MS, partial(self._restart_when_ended, server, process, then))
        else:
            self._restart(server)
            then()

    def _pick_open(self) -> SimServer:
        server = self._pick()
        if not server.takes_requests:
            raise NoEffect
        return server

    def _transfer(self) -> None:
        """Request a transfer to any node, whatever its state, or to the leader's choice. Sometimes request
        several in a row: then two nodes may become candidates in the same term, both for a transfer.
        """
        asked = self._pick_open()
        self._request_transfer(asked, self._random.choice([*self._names, None]))
        for _ in range(self._random.choice((0, 0, 3))):
            pause_ms = self._random.expovariate(1 / self._plan.network.mean_delay_ms)
            target = self._random.choice(self._names)
            self._after(pause_ms, partial(self._request_transfer, asked, target))

    def _change_members(self) -> None:
        asked = self._pick_open()
        change, force = draw_change(self._random, self._names), self._random.random() < 0.2
        self._world.note(f"{asked.name} is asked for {change}{' by force' if force else ''}")
        asked.change_members(change, force=force, timeout_ms=self._plan.timeout_ms)

    def _compact(self) -> None:
        server = self._pick_open()
        revision = server.machine.store.revision - self._plan.features.keep
        if revision > 0:
            server.compact(revision, self._plan.timeout_ms)
