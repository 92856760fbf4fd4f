"""Tests for ``raftkv increment``."""

import json

import pytest

from raftkv import (
    Client,
    OutOfBounds,
)
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run


def test_increment_command_prints_new_value_or_exits_with_1(node: RestNode) -> None:
    assert run(node, "increment", "n", "--ttl", "1h").output == "1\n"
    assert run(node, "increment", "n", "--by", "4", "--max", "5").output == "5\n"
    for options in (["--max", "5"], ["--by", "-6", "--min", "0"]):
        refused = run(node, "increment", "n", *options)
        assert refused.exit_code == 1
        assert "Nothing was changed" in refused.output
    taken = run(node, "increment", "n", "--by", "-5", "--min", "0", "--output", "json")
    assert json.loads(taken.output) == {"value": 0, "version": 3}
    with Client(node.url, learn=False) as client:
        assert client.get("n").lease
        with pytest.raises(OutOfBounds):
            client.increment("n", -1, min=0)
