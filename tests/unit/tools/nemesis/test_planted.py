"""The bugs that the nemesis plants leave no trace."""

from __future__ import annotations

import pytest

from raftkv.server.driver import Driver
from tools.nemesis.planted import NAMES, planted

# Bugs that replace Driver.read_barrier.
BARRIER_BUGS = ("reads-without-readindex", "reads-without-vote", "lease-reads-without-lease")


@pytest.mark.parametrize("name", NAMES)
def test_bugs_are_removed_afterwards(name: str) -> None:
    before = Driver.__dict__["read_barrier"]
    with planted(name):
        assert (Driver.__dict__["read_barrier"] is not before) == (name in BARRIER_BUGS)
    assert Driver.__dict__["read_barrier"] is before
