"""Run all promises in each configuration, and keep the suite in step with the documentation.

A configuration is one test, and its promises are subtests. So it is built once, whichever worker gets it.
"""

from __future__ import annotations

import asyncio
import re
from fnmatch import fnmatch
from itertools import combinations
from pathlib import Path

import pytest

from tests.system.contract import guarantees, history, recipes, security, unsupported
from tests.system.contract.configurations import BEFORE_EACH_COMMIT, IN_DEPTH, SUPPORTED, Configuration
from tests.system.contract.deployment import TAG
from tests.system.contract.front_ends import DEADLINE_S
from tests.system.contract.origins import deployed

ROOT = Path(__file__).parents[3]
PROMISES = [
    *unsupported.PAGE.promises,
    *security.PAGE.promises,
    *recipes.PAGE.promises,
    *history.PAGE.promises,
    *guarantees.PAGE.promises,
]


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


async def test_promises(
    configuration: Configuration, tmp_path: Path, subtests: pytest.Subtests, pytestconfig: pytest.Config
) -> None:
    part = pytestconfig.getoption("--promises")
    async with deployed(configuration, tmp_path) as store:
        for promise in PROMISES:
            if promise.applies(configuration) and part in promise.name:
                store.prefix = f"{TAG}/{promise.name}/"
                with subtests.test(promise.name):
                    async with asyncio.timeout(2 * DEADLINE_S):
                        await promise.check(store)
                await store.heal()
                await store.close_clients()
        assert not store.tracebacks()


def test_every_supported_pair_is_run() -> None:
    def pairs(configurations: list[Configuration]) -> set[tuple[str, str]]:
        return {pair for each in configurations for pair in combinations(each, 2)}

    assert pairs(SUPPORTED) == pairs([*BEFORE_EACH_COMMIT, *IN_DEPTH])


def test_every_promise_is_run() -> None:
    assert not [
        each.name for each in PROMISES if not any(map(each.applies, [*BEFORE_EACH_COMMIT, *IN_DEPTH]))
    ]


def page(name: str) -> str:
    return next((ROOT / "docs").glob(f"*/{name}")).read_text(encoding="utf-8")


def rows(text: str) -> set[str]:
    """The first cells of all tables, without their headings."""
    return set(re.findall(r"^\| (.+?) \|.*\n(?!\|-)", text, re.MULTILINE))


def test_every_promise_quotes_its_page() -> None:
    texts = {name: " ".join(page(name).split()) for name in {each.page for each in PROMISES}}
    assert not [quote for each in PROMISES for quote in each.quotes if quote not in texts[each.page]]


def test_every_row_of_the_guarantees_is_tested() -> None:
    text, _, rest = page("guarantees.md").partition("## Unsupported combinations")
    quoted = {quote for each in guarantees.PAGE.promises for quote in each.quotes}
    assert rows(text) - quoted == guarantees.TESTED_ELSEWHERE.keys()
    assert all((ROOT / path).exists() for path in guarantees.TESTED_ELSEWHERE.values())
    assert rows(rest) == {quote for each in unsupported.PAGE.promises for quote in each.quotes}
