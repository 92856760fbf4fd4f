"""Tests for ``raftkv election``, in virtual time. ``test_lock`` covers the supervision of COMMAND."""

import json

from raftkv import AsyncClient
from raftkv.errors import NoQuorum
from tests.support.api.node import RestNode
from tests.support.cli.in_memory import FakeChildren
from tests.support.cli.lock_holders import CRON, acquire_as_other_client, list_queued_leases
from tests.support.cli.run_commands import run
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.encoded import encode_revoke


def test_campaign_runs_command_as_leader_and_then_releases_lease(
    node: RestNode, children: FakeChildren
) -> None:
    async def program() -> int:
        async with AsyncClient(node.url, learn=False) as client:
            assert (await client.leader("cron")).value == b"me"
        return 7

    children.program = program
    result = run(node, "election", "campaign", "cron", "--value", "me", "--", "work")
    assert (result.exit_code, result.output) == (7, "")
    assert children[0].variables == {"RAFTKV_FENCING_TOKEN": "1", "RAFTKV_HELD_LEASE": "1"}
    assert (list_queued_leases(node, CRON), len(node.service.machine.leases)) == ([], 0)


def test_election_leader_prints_leader_as_table_or_json(node: RestNode) -> None:
    node.run(acquire_as_other_client(node, CRON, b"a\tb"))
    assert run(node, "election", "leader", "cron").output.splitlines()[1].split() == ["a\\tb", "1", "1", "0"]
    shown = json.loads(run(node, "election", "leader", "cron", "--output", "json").output)
    assert shown["leader"]["value"] == "a\tb"


def test_existing_lease_can_campaign_proclaim_and_resign(node: RestNode) -> None:
    for lease in ("7", "8"):
        assert run(node, "lease", "grant", "1h", "--id", lease).exit_code == 0
    result = run(node, "election", "campaign", "cron", "--lease", "7", "--value", "seven")
    assert (result.exit_code, result.output) == (
        0,
        "lease 7 holds the leadership of cron (fencing token 1)\n",
    )
    result = run(node, "election", "campaign", "cron", "--lease", "7", "--output", "json")
    assert json.loads(result.output)["fencing_token"] == 1
    result = run(node, "election", "campaign", "cron", "--lease", "8", "--wait", "0s")
    assert (result.exit_code, result.output) == (1, "Error: the leadership of 'cron' is held by lease 7\n")
    result = run(node, "election", "campaign", "cron", "--lease", "9")
    assert (result.exit_code, result.output) == (
        1,
        "Error: there is no lease 9; it may have expired or been revoked\n",
    )
    result = run(node, "election", "proclaim", "cron", "seven, busy", "--lease", "7")
    assert (result.exit_code, result.output) == (
        0,
        "lease 7 holds the leadership of cron with the value seven, busy\n",
    )
    assert run(node, "election", "leader", "cron").output.splitlines()[1].startswith("seven, busy  1  ")
    result = run(node, "election", "proclaim", "cron", "eight", "--lease", "8")
    assert result.exit_code == 1
    assert "lease 8 isn't the leader's" in result.output
    result = run(node, "election", "resign", "cron", "--lease", "7")
    assert (result.exit_code, result.output) == (0, "lease 7 has left the leadership of cron (revision 4)\n")
    result = run(node, "election", "resign", "cron", "--lease", "7")
    expected = "Error: lease 7 neither holds the leadership of cron nor waits for it\n"
    assert (result.exit_code, result.output) == (1, expected)
    assert run(node, "election", "leader", "cron").exit_code == 1


def test_missing_or_conflicting_lease_and_command_are_usage_errors(node: RestNode) -> None:
    for arguments in (
        ("campaign", "cron"),
        ("campaign", "cron", "--lease", "7", "--", "true"),
        ("resign", "cron"),
    ):
        assert run(node, "election", *arguments).exit_code == 2


def test_no_quorum_exits_with_4_and_unknown_outcome_with_3(node: RestNode) -> None:
    lease = str(node.run(acquire_as_other_client(node, CRON, b"")))
    node.service.barrier_error = NoQuorum("no leader")
    assert run(node, "election", "leader", "cron", "--timeout", "1s").exit_code == 4
    node.service.barrier_error = None
    node.service.propose_error = RuntimeError("who knows")
    assert run(node, "election", "resign", "cron", "--lease", lease).exit_code == 3


def test_candidate_leaves_election_when_wait_times_out(node: RestNode) -> None:
    node.run(acquire_as_other_client(node, CRON, b"other"))
    run(node, "lease", "grant", "1h", "--id", "7")
    assert run(node, "election", "campaign", "cron", "--lease", "7", "--wait", "20ms").exit_code == 1
    assert list_queued_leases(node, CRON) == [1]


def test_election_observe_prints_each_leader_change(loop: MemoryLoop, node: RestNode) -> None:
    async def lead_for_a_while() -> None:
        await advance(1_000)
        lease = await acquire_as_other_client(node, CRON, b"one")
        await advance(1_000)
        await node.service.propose(encode_revoke(lease))

    loop.start(lead_for_a_while())
    result = run(node, "election", "observe", "cron", "--limit", "3")
    assert (result.exit_code, result.output) == (0, "no leader\nleads\tone\t1\t1\nno leader\n")
    event = json.loads(run(node, "election", "observe", "cron", "--limit", "1", "--output", "json").output)
    assert event == {"event": "leader", "name": "cron", "leader": None}
