"""Tests that the bugs planted by the nemesis are undone afterwards."""

import pytest

from raftkv.server.driver import Driver
from tools.nemesis.planted import NAMES, plant_bug

# Bugs that replace Driver.read_barrier.
BARRIER_BUGS = ("reads-without-readindex", "reads-without-vote", "lease-reads-without-lease")


@pytest.mark.parametrize("name", NAMES)
def test_read_barrier_is_patched_only_while_read_barrier_bug_is_planted(name: str) -> None:
    before = Driver.__dict__["read_barrier"]
    with plant_bug(name):
        assert (Driver.__dict__["read_barrier"] is not before) == (name in BARRIER_BUGS)
    assert Driver.__dict__["read_barrier"] is before
