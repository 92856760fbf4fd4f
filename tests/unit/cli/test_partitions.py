"""Tests for ``raftkv partitions``."""

import json

from raftkv import AsyncClient, Client
from raftkv.base.text import format_ranges
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run
from tests.support.virtual_time import MemoryLoop, advance


def test_partitions_command_shows_owners_and_unowned_partitions(node: RestNode) -> None:
    result = run(node, "partitions", "jobs")
    assert (result.exit_code, result.output) == (
        1,
        "Error: 'jobs' has no partitions: no worker has joined yet\n",
    )
    with Client(node.url, learn=False) as client, client.partitions("jobs", 4, value="a\tb") as partitions:
        assert next(partitions.rounds()).keys() == {0, 1, 2, 3}
        assert run(node, "partitions", "jobs").output == (
            "WORKER  LEASE  COUNT  PARTITIONS\na\\tb    1      4      0-3\n"
        )
        number = partitions.partition_of("x")
        token = partitions.owned[number]
        assert run(node, "partitions", "jobs", "x").output == (
            f"PARTITION  WORKER  LEASE  FENCING TOKEN\n{number}          a\\tb    1      {token}\n"
        )
        listing = json.loads(run(node, "partitions", "jobs", "--output", "json").output)
        assert listing["workers"] == [{"lease": 1, "value": "a\tb"}]
        owner = {"lease": 1, "fencing_token": token, "value": "a\tb"}
        assert listing["partitions"][number] == {"partition": number, "owner": owner}
        entry = json.loads(run(node, "partitions", "jobs", "x", "--output", "json").output)
        assert entry == listing["partitions"][number]
    assert run(node, "partitions", "jobs").output == (
        "WORKER  LEASE  COUNT  PARTITIONS\n-       -      4      0-3\n"
    )
    result = run(node, "partitions", "jobs", "x")
    assert (result.exit_code, result.output) == (1, f"Error: partition {number} has no owner\n")


def test_watch_prints_gained_and_lost_partitions(loop: MemoryLoop, node: RestNode) -> None:
    async def work_for_a_while() -> int:
        async with (
            AsyncClient(node.url, learn=False) as client,
            client.partitions("jobs", 1, value="one") as partitions,
        ):
            (token,) = (await anext(partitions.rounds())).values()
            await advance(1_000)
            return token

    working = loop.start(work_for_a_while())
    result = run(node, "partitions", "jobs", "--watch", "--limit", "2")
    token = working.result()
    assert (result.exit_code, result.output) == (0, f"gained\t0\tone\t1\t{token}\nlost\t0\tone\t1\t{token}\n")
    result = run(node, "partitions", "jobs", "--watch", "--limit", "1", "--output", "json")
    assert json.loads(result.output) == {"workers": [], "partitions": [{"partition": 0, "owner": None}]}


def test_key_with_watch_and_invalid_name_are_usage_errors(node: RestNode) -> None:
    assert run(node, "partitions", "a{b}").exit_code == 2
    assert run(node, "partitions", "jobs", "x", "--watch").exit_code == 2


def test_format_ranges_collapses_consecutive_numbers() -> None:
    assert [format_ranges(numbers) for numbers in ([], [3], [0, 1, 2, 5, 7, 8])] == ["", "3", "0-2, 5, 7-8"]
