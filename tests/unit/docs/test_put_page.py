"""Tests for the code excerpts in ``docs/internals/put.md``."""

import ast
import re

import pytest

from tools.harness.pages import find_code_blocks, read_doc_page

# A quote begins with a comment such as "# server/driver.py: Driver.propose".
QUOTES = [
    quote
    for block in find_code_blocks(read_doc_page("docs/internals/put.md"), "python")
    for quote in block.split("\n\n")
]


def code_lines(text: str) -> list[str]:
    """Return the lines without indentation and trailing comments."""
    return [re.sub(r"\s+# .*", "", line).strip() for line in text.splitlines()]


def source_of(file: str, qualified_name: str) -> list[str]:
    text = read_doc_page(f"raftkv/{file}")
    node: ast.AST = ast.parse(text)
    for name in qualified_name.split("."):
        definitions = [child for child in ast.iter_child_nodes(node) if getattr(child, "name", None) == name]
        assert definitions, f"{file} has no {qualified_name}"
        node = definitions[-1]
    return code_lines("\n".join(text.splitlines()[node.lineno - 1 : node.end_lineno]))


@pytest.mark.mostly_slow
@pytest.mark.parametrize("quote", QUOTES, ids=lambda quote: quote.split()[2])
def test_quoted_lines_appear_in_order_in_named_function(quote: str) -> None:
    header, *lines = code_lines(quote)
    file, name = header.removeprefix("# ").split(": ")
    remaining = iter(source_of(file, name))
    for line in lines:
        assert line in remaining, f"{name} in {file} has changed: update docs/internals/put.md"
