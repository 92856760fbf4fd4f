"""Tests that the operating system starts the largest environment that ``raftkv exec`` accepts."""

import os
import subprocess

from raftkv import Item
from raftkv.cli.coordination.variables import build_variables


def test_lowercase_keys_up_to_the_limit_can_be_started() -> None:
    count = os.sysconf("SC_ARG_MAX") // 2 // 1_000
    keys = [f"a/key{number:07}" for number in range(count)]
    command = ["/bin/sh", "-c", "exec true"]
    variables = build_variables([("a/", {key: Item(key, b"x" * 980, 1, 1, 1) for key in keys})], command, ())
    assert count < len(variables) < 2 * count
    subprocess.run(command, env=os.environ | variables, check=True)
