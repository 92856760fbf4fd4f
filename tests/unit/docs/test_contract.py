"""Tests that the contract suite covers the supported configurations and the documented guarantees."""

import re
from itertools import combinations

import pytest

from tests.system.contract import guarantees, unsupported
from tests.system.contract.configurations import BEFORE_EACH_COMMIT, IN_DEPTH, SUPPORTED, Configuration
from tests.system.contract.suite import GUARANTEES
from tools.harness.pages import ROOT, find_headings, read_doc_page


def test_contract_suite_covers_every_supported_pair_of_options() -> None:
    def pairs(configurations: list[Configuration]) -> set[tuple[str, str]]:
        return {pair for config in configurations for pair in combinations(config.values, 2)}

    assert pairs(SUPPORTED) == pairs([*BEFORE_EACH_COMMIT, *IN_DEPTH])


def test_in_depth_suite_covers_every_supported_api_and_transport_pair() -> None:
    def api_transport_pairs(configurations: list[Configuration]) -> set[tuple[str, bool]]:
        return {(config.api, config.websocket) for config in configurations}

    assert api_transport_pairs(SUPPORTED) == api_transport_pairs(IN_DEPTH)


def test_every_contract_check_applies_to_some_tested_configuration() -> None:
    assert not [
        guarantee.name
        for guarantee in GUARANTEES
        if not any(map(guarantee.applies, [*BEFORE_EACH_COMMIT, *IN_DEPTH]))
    ]


def rows(text: str) -> set[str]:
    """Return the first cell of every table row, except for header rows."""
    return set(re.findall(r"^\| (.+?) \|.*\n(?!\|-)", text, re.MULTILINE))


@pytest.mark.parametrize("page", sorted({guarantee.page for guarantee in GUARANTEES}))
def test_doc_headings_and_table_rows_cited_by_contract_checks_exist(page: str) -> None:
    cited = {heading for guarantee in GUARANTEES if guarantee.page == page for heading in guarantee.headings}
    assert cited - {*find_headings(read_doc_page(page)), *rows(read_doc_page(page))} == set()


def test_every_table_row_of_guarantees_page_is_mapped_to_test() -> None:
    text, _, rest = read_doc_page(guarantees.PAGE.name).partition("## Unsupported combinations")
    cited = {row for guarantee in guarantees.PAGE.guarantees for row in guarantee.headings}
    assert rows(text) - cited == guarantees.TESTED_ELSEWHERE.keys()
    assert not [path for path in guarantees.TESTED_ELSEWHERE.values() if not (ROOT / path).exists()]
    assert rows(rest) == {row for guarantee in unsupported.PAGE.guarantees for row in guarantee.headings}
