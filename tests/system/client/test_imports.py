"""Tests that slow imports are deferred until they are needed."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.api.node import RestNode


@pytest.mark.parametrize("module", ["raftkv", "raftkv.testing.plugin"])
def test_package_and_pytest_plugin_do_not_import_aiohttp(module: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", f"import {module}, sys; print('aiohttp' in sys.modules)"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout.strip() == "False"


def test_cli_put_does_not_import_websockets(node: RestNode) -> None:
    program = """if True:
        import sys
        from raftkv.cli import main

        for _ in range(3):
            main(["put", "k", "v", "--endpoints", sys.argv[1], "--timeout", "2m"], standalone_mode=False)
        sys.exit("websockets" in sys.modules)
        """
    subprocess.run([sys.executable, "-c", program, node.url], capture_output=True, check=True)
