"""Tests for the archive check that follows an unexpected error."""

import asyncio
from pathlib import Path

import pytest

from raftkv.errors import TimedOut
from tools.harness.embedded import make_configs, running_node


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_check_after_unexpected_error_counts_corruption_only_if_archive_is_corrupt(
    tmp_path: Path, is_damaged: bool
) -> None:
    async with running_node(make_configs(tmp_path, 1)[0]) as node, node.client(learn=False) as client:
        archive = node._started_runtime._history.archive
        assert archive is not None
        await client.put("k", "v")
        await archive.flush()
        archive.file.fetch_all("UPDATE changes SET checksum = checksum + ?", is_damaged)
        with pytest.raises(TimedOut):
            await archive.run_in_thread(lambda: 1 / 0)
        await asyncio.sleep(3)
        assert (archive.corruption_count, archive.is_blocked) == (is_damaged, False)
