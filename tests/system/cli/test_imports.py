"""Tests that commands used by scripts and health checks avoid slow imports."""

import json
import subprocess
import sys

import pytest

from tests.support.api.node import RestNode
from tests.support.cli.run_commands import build_cli_environment

SLOW_MODULES = {
    "aiohttp",
    "dotenv",
    "raftkv.consensus",
    "raftkv.state_machine.engine.machine",
    "rich",
    "ruamel.yaml",
    "structlog",
    "tomllib",
}
RUN = """
import json, sys
from raftkv.cli import main
main(sys.argv[1:], standalone_mode=False)
print(json.dumps(list(sys.modules)), file=sys.stderr)
"""


@pytest.mark.parametrize("command", ["health", "put k v", "get k", "list", "export"])
def test_common_commands_do_not_import_slow_modules(node: RestNode, command: str) -> None:
    node.store.put(b"k", b"v", None)
    line = [sys.executable, "-c", RUN, *command.split()]
    result = subprocess.run(
        line, env=build_cli_environment(node.url), capture_output=True, text=True, check=True
    )
    assert SLOW_MODULES & set(json.loads(result.stderr)) == set()
