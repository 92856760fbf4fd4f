"""Tests for the ``disk_slow`` warning in a node's status."""

from pathlib import Path

import pytest

from raftkv import Node
from raftkv.storage.disk import WalWriterStatistics
from tests.support.server.in_memory import FakeWalWriter
from tools.harness.embedded import make_configs


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("disk", "warns"),
    [
        (WalWriterStatistics(last_fsync_duration_s=0.2, consecutive_slow_fsyncs=1), False),
        (WalWriterStatistics(last_fsync_duration_s=0.2, consecutive_slow_fsyncs=3), True),
        (
            WalWriterStatistics(last_fsync_duration_s=0.2, consecutive_slow_fsyncs=3, time_since_fsync_s=61),
            False,
        ),
        (WalWriterStatistics(current_fsync_elapsed_s=0.2), False),
        (WalWriterStatistics(current_fsync_elapsed_s=2, time_since_fsync_s=61), True),
    ],
)
async def test_disk_slow_warning_requires_recent_run_of_slow_fsyncs_or_stalled_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk: WalWriterStatistics, warns: bool
) -> None:
    [config] = make_configs(tmp_path, 1)
    async with Node(config) as node:
        monkeypatch.setattr(FakeWalWriter, "statistics", lambda self: disk)
        status = node.status()
        assert (f"{status['node']}/disk_slow" in status["warnings"]) == warns
