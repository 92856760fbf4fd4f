"""The contract suite covers its configurations, and is in step with the pages that make the promises."""

from __future__ import annotations

import re
from itertools import combinations

import pytest

from tests.support.pages import ROOT, headings, read
from tests.system.contract import guarantees, unsupported
from tests.system.contract.configurations import BEFORE_EACH_COMMIT, IN_DEPTH, SUPPORTED, Configuration
from tests.system.contract.suite import PROMISES


def test_every_supported_pair_is_run() -> None:
    def pairs(configurations: list[Configuration]) -> set[tuple[str, str]]:
        return {pair for each in configurations for pair in combinations(each.values, 2)}

    assert pairs(SUPPORTED) == pairs([*BEFORE_EACH_COMMIT, *IN_DEPTH])


def test_each_python_client_is_run_over_both_carriers() -> None:
    def carriers(configurations: list[Configuration]) -> set[tuple[str, bool]]:
        return {(each.api, each.websocket) for each in configurations}

    assert carriers(SUPPORTED) == carriers(IN_DEPTH)


def test_every_promise_is_run() -> None:
    assert not [
        each.name for each in PROMISES if not any(map(each.applies, [*BEFORE_EACH_COMMIT, *IN_DEPTH]))
    ]


def rows(text: str) -> set[str]:
    """The first cells of all tables, without their headings."""
    return set(re.findall(r"^\| (.+?) \|.*\n(?!\|-)", text, re.MULTILINE))


@pytest.mark.parametrize("page", sorted({each.page for each in PROMISES}))
def test_every_promise_cites_headings_of_its_page(page: str) -> None:
    cited = {heading for each in PROMISES if each.page == page for heading in each.headings}
    assert cited - {*headings(read(page)), *rows(read(page))} == set()


def test_every_row_of_the_guarantees_is_tested() -> None:
    text, _, rest = read(guarantees.PAGE.name).partition("## Unsupported combinations")
    cited = {row for each in guarantees.PAGE.promises for row in each.headings}
    assert rows(text) - cited == guarantees.TESTED_ELSEWHERE.keys()
    assert not [path for path in guarantees.TESTED_ELSEWHERE.values() if not (ROOT / path).exists()]
    assert rows(rest) == {row for each in unsupported.PAGE.promises for row in each.headings}
