"""Tests for programs that exit without closing what they have opened.

Their finalizers run while Python shuts down, when an import fails, even one inside the standard library.
"""

import subprocess
import sys

import pytest

from tests.support.cli.run_commands import build_cli_environment
from tools.harness.waiting import DEADLINE_S

PROGRAM = """
import raftkv
client = raftkv.Client(timeout={timeout})
first = client.put("a", "1").revision
client.put("b", "2")
{statements}

def make_cycle():
    "Refers to the globals, so that they are only collected after the modules."
"""
LEFT_OPEN = {
    "client": "",
    "watch": "watch = client.watch('a', from_revision=first); next(watch); watch.poll(0.01)",
    "scan": "items = client.scan(); next(items)",
    "view": "view = client.view('a').__enter__()",
    "lock": "lock = client.lock('l'); lock.acquire()",
    "lease": "lease = client.kept_lease(60); lease.start()",
    "registration": "service = client.register('s', 'here').__enter__()",
    "job": "queue = client.queue('q'); queue.put('j'); jobs = queue.jobs(); job = next(jobs)",
}


@pytest.mark.parametrize("name", LEFT_OPEN)
def test_program_that_leaves_object_open_exits_silently(raftkv_endpoints: str, name: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(timeout=DEADLINE_S, statements=LEFT_OPEN[name])],
        env=build_cli_environment(raftkv_endpoints),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
