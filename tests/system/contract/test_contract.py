"""Tests for the documented guarantees: check them all in each configuration.

Each configuration is one test with a subtest per guarantee, so it is deployed only once, on a single worker.
"""

import asyncio
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.system.contract.configurations import BEFORE_EACH_COMMIT, IN_DEPTH, SUPPORTED, Configuration
from tests.system.contract.deployment import TAG
from tests.system.contract.origins import deployed
from tests.system.contract.suite import GUARANTEES
from tools.harness.waiting import DEADLINE_S


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "configuration" not in metafunc.fixturenames:
        return
    chosen = [*BEFORE_EACH_COMMIT, *IN_DEPTH]
    if pattern := metafunc.config.getoption("--configurations"):
        chosen = [config for config in SUPPORTED if fnmatch(config.name, pattern)]
        if not chosen:
            raise pytest.UsageError(
                f"no configuration matches {pattern!r}: see docs/internals/how-it-is-tested.md"
            )
    marks = {config: pytest.mark.deep for config in chosen if config not in BEFORE_EACH_COMMIT}
    parameters = [pytest.param(config, id=config.name, marks=marks.get(config, ())) for config in chosen]
    metafunc.parametrize("configuration", parameters)


# This timeout covers about fifty guarantees. Each guarantee also has a separate timeout.
@pytest.mark.timeout(10 * DEADLINE_S)
async def test_documented_guarantees_hold_and_no_node_logs_traceback(
    configuration: Configuration, tmp_path: Path, subtests: pytest.Subtests, pytestconfig: pytest.Config
) -> None:
    name_filter = pytestconfig.getoption("--guarantees")
    async with deployed(configuration, tmp_path) as store:
        for guarantee in GUARANTEES:
            if guarantee.applies(configuration) and name_filter in guarantee.name:
                store.prefix = f"{TAG}/{guarantee.name}/"
                passed = False
                with subtests.test(guarantee.name):
                    async with asyncio.timeout(2 * DEADLINE_S):
                        await guarantee.check(store)
                    passed = True
                if not passed or not all(node.alive for node in store.nodes):
                    await store.heal()
                await store.close_clients()
        assert not store.tracebacks()
