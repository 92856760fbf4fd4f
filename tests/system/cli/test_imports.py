"""Tests that commands used by scripts and health checks avoid slow imports and garbage collections."""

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
COUNT_COLLECTIONS = """
import atexit, gc, sys
from raftkv.__main__ import run
gc.collect()
phases = []
gc.callbacks.append(lambda phase, _: phases.append(phase))
atexit.register(lambda: print(phases.count("start"), file=sys.stderr))
run()
"""
COMMON_COMMANDS = ["health", "put k v", "get k", "list", "export"]


def run_script(node: RestNode, script: str, command: str) -> str:
    """Return what the script prints to stderr."""
    node.store.put(b"k", b"v", None)
    line = [sys.executable, "-c", script, *command.split()]
    env = build_cli_environment(node.url)
    return subprocess.run(line, env=env, capture_output=True, text=True, check=True).stderr


@pytest.mark.parametrize("command", COMMON_COMMANDS)
def test_common_commands_do_not_import_slow_modules(node: RestNode, command: str) -> None:
    assert SLOW_MODULES & set(json.loads(run_script(node, RUN, command))) == set()


@pytest.mark.parametrize("command", COMMON_COMMANDS)
def test_common_commands_end_before_the_first_garbage_collection(node: RestNode, command: str) -> None:
    assert run_script(node, COUNT_COLLECTIONS, command) == "0\n"
