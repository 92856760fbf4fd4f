"""The page on frameworks shows the programs that the other tests run."""

from __future__ import annotations

import re

from tests.support.examples.programs import EXAMPLES

PAGE = EXAMPLES.parent / "docs/guide/frameworks.md"
BLOCK = re.compile(r'(```\w+ title="examples/(.+?)"\n).*?```', re.DOTALL)


def test_the_page_shows_each_example_as_it_is(rewrite: bool) -> None:
    text = PAGE.read_text()
    assert {name for _, name in BLOCK.findall(text)} == {
        path.name for path in EXAMPLES.iterdir() if path.suffix in (".py", ".conf")
    }
    current = BLOCK.sub(lambda block: f"{block[1]}{(EXAMPLES / block[2]).read_text()}```", text)
    if rewrite:
        PAGE.write_text(current)
    assert PAGE.read_text() == current, "run this test with --rewrite"
