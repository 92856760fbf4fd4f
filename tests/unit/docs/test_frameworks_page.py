"""Tests that the framework guides show the example programs that other tests run."""

import re

import pytest

from tests.support.examples.programs import EXAMPLES
from tools.harness.pages import read_doc_page

PAGES = [
    EXAMPLES.parent / f"docs/guide/{name}.md" for name in ("django", "integrations", "locks", "partitions")
]
# These use no framework. The pages on consensus link to them.
CONSENSUS_EXAMPLES = {"minimal_node.py", "single_decree_paxos.py"}
TUTORIAL_EXAMPLES = {"fastapi_app.py", "test_fastapi_app.py"}
PATH = re.compile(r"`examples/(.+?)`")
BLOCK = re.compile(r'(```\w+ title="examples/(.+?)"\n).*?```', re.DOTALL)


def test_guides_name_every_example_or_quote_it_verbatim(rewrite: bool) -> None:
    shown = {name for page in PAGES for _, name in BLOCK.findall(page.read_text())}
    shown |= {name for page in PAGES for name in PATH.findall(page.read_text())}
    assert shown | TUTORIAL_EXAMPLES | CONSENSUS_EXAMPLES | {"shop.py"} >= {
        path.relative_to(EXAMPLES).as_posix()
        for pattern in ("*.py", "*.conf", "recipes/*.py", "typescript/*.mts")
        for path in EXAMPLES.glob(pattern)
    }
    for page in PAGES:
        current = BLOCK.sub(
            lambda block: f"{block[1]}{(EXAMPLES / block[2]).read_text()}```", page.read_text()
        )
        if rewrite:
            page.write_text(current)
        assert page.read_text() == current, "run this test with --rewrite"


@pytest.mark.parametrize("name", sorted(TUTORIAL_EXAMPLES))
def test_tutorial_blocks_add_up_to_example(name: str) -> None:
    blocks = re.findall(f'```py title="{name}"\n(.*?)```', read_doc_page("docs/guide/tutorial.md"), re.DOTALL)
    assert "\n\n".join(blocks) == (EXAMPLES / name).read_text()


def test_blocks_of_application_data_guide_add_up_to_shop_without_its_main_part() -> None:
    page = read_doc_page("docs/guide/app-data.md")
    blocks = re.findall('```py title="shop.py"\n(.*?)```', page, re.DOTALL)
    assert "\n\n".join(blocks) == (EXAMPLES / "shop.py").read_text().partition("\n\nif __name__")[0]
