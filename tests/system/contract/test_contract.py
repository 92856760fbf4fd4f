"""Run all promises in each configuration.

A configuration is one test, and its promises are subtests. So it is built once, whichever worker gets it.
"""

from __future__ import annotations

import asyncio
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.support.waiting import DEADLINE_S
from tests.system.contract.configurations import BEFORE_EACH_COMMIT, IN_DEPTH, SUPPORTED, Configuration
from tests.system.contract.deployment import TAG
from tests.system.contract.origins import deployed
from tests.system.contract.suite import PROMISES


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "configuration" not in metafunc.fixturenames:
        return
    chosen = [*BEFORE_EACH_COMMIT, *IN_DEPTH]
    if pattern := metafunc.config.getoption("--configurations"):
        chosen = [each for each in SUPPORTED if fnmatch(each.name, pattern)]
        if not chosen:
            raise pytest.UsageError(f"no configuration matches {pattern!r}: see docs/internals/contract.md")
    marks = {each: pytest.mark.deep for each in chosen if each not in BEFORE_EACH_COMMIT}
    parameters = [pytest.param(each, id=each.name, marks=marks.get(each, ())) for each in chosen]
    metafunc.parametrize("configuration", parameters)


# The time limit is for about fifty promises together. Each has its own limit, too.
@pytest.mark.timeout(10 * DEADLINE_S)
async def test_promises(
    configuration: Configuration, tmp_path: Path, subtests: pytest.Subtests, pytestconfig: pytest.Config
) -> None:
    part = pytestconfig.getoption("--promises")
    async with deployed(configuration, tmp_path) as store:
        for promise in PROMISES:
            if promise.applies(configuration) and part in promise.name:
                store.prefix = f"{TAG}/{promise.name}/"
                is_kept = False
                with subtests.test(promise.name):
                    async with asyncio.timeout(2 * DEADLINE_S):
                        await promise.check(store)
                    is_kept = True
                if not is_kept or not all(node.alive for node in store.nodes):
                    await store.heal()
                await store.close_clients()
        assert not store.tracebacks()
