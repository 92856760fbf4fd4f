from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.examples.programs import ExampleSite
from tools.harness.cluster import launch_cluster


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ExampleSite]:
    async with launch_cluster(tmp_path) as cluster:
        site = ExampleSite(cluster)
        try:
            async with site.client:
                yield site
        finally:
            for program in site.programs:
                program.kill()
                print(f"--- {program.command}\n{program.log[-5000:]}")  # shown if the test has failed
