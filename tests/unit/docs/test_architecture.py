"""Tests for the package table in ``docs/internals/architecture.md``."""

from __future__ import annotations

import re
import tomllib

from tools.harness.pages import extract_section, read_doc_page


def test_package_table_lists_all_packages_in_import_layer_order() -> None:
    layers = tomllib.loads(read_doc_page("pyproject.toml"))["tool"]["importlinter"]["contracts"][0]["layers"]
    depths = {name: depth for depth, layer in enumerate(layers) for name in layer.split(" | ")}
    section = extract_section(read_doc_page("docs/internals/architecture.md"), "Packages")
    all_listed = []
    for table in section.split("\n### "):
        listed = re.findall(r"^\| `(\w+)", table, re.MULTILINE)
        assert listed == sorted(listed, key=depths.__getitem__)
        all_listed += listed
    assert sorted(all_listed) == sorted(depths.keys() - {"__main__"})
