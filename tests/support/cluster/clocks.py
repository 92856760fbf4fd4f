"""Wall clocks in virtual time, for the nodes of an in-memory cluster."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.server.os_environment import OsEnvironment

EPOCH_S = 1_800_000_000


def set_clocks(monkeypatch: pytest.MonkeyPatch, errors_s: dict[str, float]) -> None:
    """Make newly started nodes follow virtual time, with the skew in ``errors_s`` for each node id."""
    create = OsEnvironment.__init__
    loop = asyncio.get_running_loop()
    start_s = loop.time()

    def with_clock(self: OsEnvironment, config: SimpleNamespace, *more: object, **named: object) -> None:
        create(self, config, *more, **named)
        self.wall_clock = lambda: EPOCH_S + loop.time() - start_s + errors_s.get(config.node_id, 0)

    monkeypatch.setattr(OsEnvironment, "__init__", with_clock)
