"""``raftkv health``, which Docker runs every ten seconds."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from tests.support.cli.stub import CUT, HANG, Stub, dead_url, running


def health(*arguments: str, endpoints: str) -> tuple[int, str]:
    result = CliRunner().invoke(main, ["health", *arguments], env={"RAFTKV_ENDPOINTS": endpoints})
    return result.exit_code, result.output


def test_alive_without_a_quorum_but_not_ready() -> None:
    with running(Stub(ready=False), Stub()) as (one, two):
        both = f"{one.url},{two.url}"
        assert health(endpoints=both) == (0, f"{one.url} is running\n")
        assert health("--ready", endpoints=both) == (1, f"Error: {one.url} is not ready: no quorum\n")
        assert health("--ready", endpoints=two.url) == (0, f"{two.url} is ready\n")
        assert one.asked == ["GET /livez", "GET /readyz"]


@pytest.mark.parametrize("fail", [CUT, HANG, (500, b"")], ids=str)
def test_sick(fail: str) -> None:
    with running(Stub(fail=fail), Stub()) as (one, two):
        code, output = health("--timeout", "200ms", endpoints=f"{one.url},{two.url}")
        assert code == 1
        assert output.startswith(f"Error: {one.url} is not running: ")
        assert two.asked == []


def test_dead() -> None:
    assert health(endpoints=dead_url())[0] == 1


@pytest.mark.parametrize("command", [["health"], ["put", "k", "v"], ["get", "k"], ["list"]], ids=" ".join)
def test_what_takes_long_to_import_is_not_imported(command: list[str]) -> None:
    code = """
import json, sys
from raftkv.cli import main
main(sys.argv[1:], standalone_mode=False)
print(json.dumps(list(sys.modules)), file=sys.stderr)
"""
    heavy = {
        "aiohttp",
        "msgpack",
        "raftkv.consensus",
        "raftkv.kv.machine.machine",
        "rich",
        "structlog",
        "tomllib",
    }
    with running(Stub(values={b"k": (b"v", 1, 1)})) as (node,):
        line, env = [sys.executable, "-c", code, *command], {"RAFTKV_ENDPOINTS": node.url}
        done = subprocess.run(line, env=env, capture_output=True, text=True, check=True)
        assert heavy & set(json.loads(done.stderr)) == set()
