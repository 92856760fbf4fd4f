"""Tests that build a wrong clock, and follow the advice of its warning."""

import asyncio
import re
from pathlib import Path

import pytest

from tests.support.cluster.clocks import set_clocks
from tools.harness.cluster import ProcessCluster, launch_cluster
from tools.harness.prometheus import scrape

pytestmark = pytest.mark.slow


async def fetch_warnings(cluster: ProcessCluster) -> list[str]:
    statuses = [await cluster.require_status(node) for node in cluster.nodes]
    return [text for status in statuses for text in status["warnings"].values()]


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize(
    ("steps_s", "difference"),
    [
        ([7200], "2h ahead of"),
        ([-90], "90s behind"),
        ([0.5] * 24, "12s ahead of"),
        ([-0.5] * 24, "12s behind"),
    ],
    ids=["jump ahead", "jump back", "drift ahead", "drift back"],
)
async def test_warning_names_wrong_clock_until_it_is_synchronized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str, steps_s: list[float], difference: str
) -> None:
    errors_s: dict[str, float] = {}
    set_clocks(monkeypatch, errors_s)
    async with launch_cluster(tmp_path, size=5) as cluster:
        leader = await cluster.leader()
        wrong = leader if role == "leader" else cluster.others(leader)[0]
        keys: set[str] = set()

        async def write() -> None:
            key = f"k{len(keys)}"
            assert (await cluster.put(wrong, key, "v")).status == 201
            keys.add(key)

        errors_s[wrong.name] = 0
        for step_s in steps_s:
            if abs(errors_s[wrong.name]) < 10:
                assert not await fetch_warnings(cluster)
            errors_s[wrong.name] += step_s
            await write()
            await asyncio.sleep(0.25)
        await asyncio.sleep(5)
        await write()
        (warning,) = await fetch_warnings(cluster)
        for node in cluster.nodes:
            offset_s = (await scrape(node, {}))["raftkv_clock_offset_seconds"]
            assert offset_s == pytest.approx(errors_s.get(node.name, 0), abs=0.1)

        advice = re.match(rf"The clock of (\w+) is {difference} most voters' clocks. Synchronize it", warning)
        assert advice, warning
        del errors_s[advice[1]]
        await asyncio.sleep(1)
        assert not await fetch_warnings(cluster)
        await write()
        for node in cluster.nodes:
            assert set(await cluster.items(node, "k")) == keys


@pytest.mark.parametrize(("duration_s", "line_count"), [(0.5, 0), (5, 1)])
async def test_only_lasting_offset_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, duration_s: float, line_count: int
) -> None:
    """A process that was paused sees a brief offset, while it reads outdated reports."""
    errors_s: dict[str, float] = {}
    set_clocks(monkeypatch, errors_s)
    async with launch_cluster(tmp_path) as cluster:
        await asyncio.sleep(1)
        errors_s.update(n2=-60, n3=-60)
        await asyncio.sleep(duration_s)
        errors_s.clear()
        await asyncio.sleep(3)
        assert len(cluster.nodes[0].events("This node's clock differs")) == line_count
