"""By which clock the follower deletes old objects."""

from __future__ import annotations

import time
from typing import Any, cast

import pytest

from raftkv.backup.continuous.follower import Follower, _Group
from tests.support.backup.world import HOME_ID, HOUR_MS, World, written


@pytest.mark.parametrize("wrong", ["follower", "cluster"])
def test_one_clock_that_is_ahead_deletes_nothing(wrong: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    times = written(world, 6, apart_ms=HOUR_MS, every_s=1)
    ahead_ms = 1000 * HOUR_MS
    if wrong == "cluster":
        world.home.skew_ms = ahead_ms
        world.copier()
    monkeypatch.setattr(time, "time", lambda: (world.now_ms + ahead_ms * (wrong == "follower")) / 1000)
    follower = Follower(
        cast(Any, None), world.bucket, every_s=1, retain_s=3.5 * 3600, inform=pytest.fail, warn=pytest.fail
    )
    follower._groups[HOME_ID] = _Group("g1", cast(Any, None))
    follower._keep_up_chain(world.chain())
    assert [world.value_at(each) for each in times[2:]] == [2, 3, 4, 5]
    assert world.chain().periods()[0].first_ms > times[0], "what has expired is deleted"
