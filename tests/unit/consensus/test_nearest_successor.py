"""Tests that a handover without a target chooses the follower that replies fastest."""

from itertools import permutations

import pytest

from raftkv.consensus.types import RaftTiming
from tests.support.consensus.timed import TimedCluster


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("far_round_trip_ms", [5.0, 80.0])
@pytest.mark.parametrize(("near", "far"), [("n2", "n3"), ("n3", "n2")])
def test_handover_chooses_near_follower(near: str, far: str, far_round_trip_ms: float, seed: int) -> None:
    links = permutations(("n1", "n2", "n3"), 2)
    round_trips_ms = {link: far_round_trip_ms if far in link else 0.0 for link in links}
    cluster = TimedCluster(round_trips_ms, seed=seed, timing=RaftTiming())
    cluster.start_with_leader("n1")
    # The election takes no time, so wait until its round trips are forgotten.
    cluster.run_until(lambda: False, limit_ms=2_000)
    assert cluster.node("n1").transfer_leadership(None) == ""
    assert cluster.node("n1").transfer_target == near
