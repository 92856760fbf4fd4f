"""Tests for the package maps in ``docs/internals/architecture.md``, the README and ``help(raftkv)``."""

import re
import tomllib
from pathlib import Path
from textwrap import indent

import raftkv
from tools.harness.pages import ROOT, extract_section, find_code_blocks, read_doc_page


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


def test_readme_and_package_docstring_have_the_same_map_of_all_packages() -> None:
    (package_map,) = find_code_blocks(extract_section(read_doc_page("README.md"), "Architecture"), "text")
    packages = [path.parent.name for path in ROOT.glob("raftkv/*/__init__.py")]
    assert sorted(re.findall(r"^  (\w+)/", package_map, re.MULTILINE)) == sorted(packages)
    assert indent(package_map, "    ") in Path(raftkv.__file__).read_text()
