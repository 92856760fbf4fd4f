"""Tests that run the first examples of the REST and command-line references."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tools.harness.pages import find_code_blocks, read_doc_page


def run_first_example(page: str, endpoints: str) -> str:
    script = find_code_blocks(read_doc_page(f"docs/reference/{page}.md"), "sh")[0]
    for number, url in enumerate(endpoints.split(","), 1):
        script = script.replace(f"http://127.0.0.1:800{number}", url)
    path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    return subprocess.run(
        ["bash", "-ec", script.replace("curl ", "curl -fsS -w '\\n' ")],
        env=os.environ | {"PATH": path, "RAFTKV_ENDPOINTS": endpoints},
        stdout=subprocess.PIPE,
        check=True,
        text=True,
    ).stdout


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed")
def test_first_rest_example_writes_reads_and_lists_key(raftkv_endpoints: str) -> None:
    _, value, listing, _ = run_first_example("rest", raftkv_endpoints).split()
    assert value == "world"
    assert '"hello"' in listing


def test_first_cli_example_writes_reads_and_lists_keys(raftkv_endpoints: str) -> None:
    output = run_first_example("cli", raftkv_endpoints)
    assert "world" in output
    assert '"session/7"' in output
