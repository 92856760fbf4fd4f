"""Tests for ``raftkv lock``, ``lease`` and ``cron``, in virtual time.

Real child processes are tested in ``tests/system/cli``.
"""

import json
import os
import time
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import pytest

from raftkv import AsyncClient, Client, Run
from raftkv.cli.coordination.supervision import CommandAborted, SupervisionLimits, run_under_lease
from raftkv.errors import NoQuorum
from tests.support.api.node import RestNode
from tests.support.cli.faults import DEAD_URL
from tests.support.cli.in_memory import FakeChildren
from tests.support.cli.lock_holders import JOB, acquire_as_other_client, list_queued_leases
from tests.support.cli.run_commands import run, run_at
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.encoded import encode_keep_alive, encode_put, encode_revoke, encode_tick


def test_command_receives_fencing_token_and_lock_is_released_on_exit(
    node: RestNode, children: FakeChildren
) -> None:
    children.program = AsyncMock(return_value=7)
    for lease, token in (("1", "1"), ("2", "3")):
        result = run(node, "lock", "job", "--", "work")
        assert (result.exit_code, result.output) == (7, "")
        assert children[-1].variables == {"RAFTKV_FENCING_TOKEN": token, "RAFTKV_HELD_LEASE": lease}
        assert (list_queued_leases(node, JOB), len(node.service.machine.leases)) == ([], 0)


def test_wait_timeout_exits_1_without_running_command(node: RestNode, children: FakeChildren) -> None:
    node.run(acquire_as_other_client(node, JOB))
    for wait in ("0s", "50ms"):
        result = run(node, "lock", "job", "--wait", wait, "--", "work")
        assert result.exit_code == 1
        assert result.output.startswith("Error: the lock 'job' is held by lease 1")
    assert (children, list_queued_leases(node, JOB), len(node.service.machine.leases)) == ([], [1], 1)


@pytest.mark.parametrize("is_terminal", [False, True])
def test_waiting_message_is_printed_only_on_terminal(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: is_terminal)
    node.run(acquire_as_other_client(node, JOB))
    result = run(node, "lock", "job", "--wait", "10ms", "--", "true")
    assert result.exit_code == 1
    assert result.output.startswith("Waiting for the lock job, for up to 0.01 s\n") == is_terminal


def test_show_prints_lock_holder_or_exits_1_if_not_held(node: RestNode) -> None:
    result = run(node, "lock", "job", "--show")
    assert (result.exit_code, result.output) == (1, "Error: the lock job is not held\n")
    node.run(acquire_as_other_client(node, JOB))
    result = run(node, "lock", "job", "--show")
    expected = "HOLDER  FENCING TOKEN  LEASE  WAITING\n-       1              1      0\n"
    assert (result.exit_code, result.output) == (0, expected)
    lock_info = json.loads(run(node, "lock", "job", "--show", "--output", "json").output)
    assert lock_info["holder"] == {"lease": 1, "fencing_token": 1, "value": ""}
    for arguments in (("job",), ("job", "--show", "--", "true")):
        assert run(node, "lock", *arguments).exit_code == 2


@pytest.mark.usefixtures("command_loop")
def test_lock_exits_4_when_no_node_responds() -> None:
    result = run_at(DEAD_URL, "lock", "job", "--timeout", "300ms", "--", "true")
    assert result.exit_code == 4
    assert result.output.startswith("Error: no node responded: ")


def test_lease_is_renewed_while_waiting_for_lock(
    loop: MemoryLoop, node: RestNode, children: FakeChildren
) -> None:
    async def release_later() -> None:
        await advance(20_000)
        assert (children, list_queued_leases(node, JOB)) == ([], [1, 2])
        assert node.service.commands.count(encode_keep_alive(2)) > 3
        await node.service.propose(encode_revoke(1))

    node.run(acquire_as_other_client(node, JOB))
    releasing = loop.start(release_later())
    result = run(node, "lock", "job", "--ttl", "6s", "--", "work")
    releasing.result()
    assert (result.exit_code, result.output, len(children)) == (0, "", 1)


def test_command_running_longer_than_ttl_succeeds(node: RestNode, children: FakeChildren) -> None:
    children.program = lambda: advance(20_000)
    assert run(node, "lock", "job", "--ttl", "6s", "--", "work").exit_code == 0


@pytest.mark.parametrize(("command", "calls"), [("lock", "locks"), ("election campaign", "elections")])
def test_forced_release_of_lock_or_leadership_stops_command(
    node: RestNode, children: FakeChildren, command: str, calls: str
) -> None:
    async def program() -> None:
        async with AsyncClient(node.url, learn=False) as operator:
            await getattr(operator, calls).release("job", 1)
        await advance(6000)

    children.program = program
    result = run(node, *command.split(), "job", "--ttl", "6s", "--", "work")
    assert result.exit_code == 1
    assert "was lost, so the command was stopped: its entry was removed" in result.stderr


def test_lease_expiry_stops_command(node: RestNode, children: FakeChildren) -> None:
    async def program() -> None:
        node.service.time_ms += 6000
        await node.service.propose(encode_tick())
        await advance(60_000)

    children.program = program
    result = run(node, "lock", "job", "--ttl", "6s", "--", "work")
    assert result.exit_code == 1
    assert result.stderr.startswith(
        "Error: the lock job was lost, so the command was stopped: the lease has expired"
    )


def test_command_is_stopped_before_lease_expires_when_renewal_fails(
    node: RestNode, children: FakeChildren
) -> None:
    async def program() -> None:
        node.service.propose_error = NoQuorum("no leader")
        await advance(60_000)

    children.program = program
    started_s = time.monotonic()
    result = run(node, "lock", "job", "--ttl", "6s", "--timeout", "3s", "--", "work")
    assert (result.exit_code, children[0].stopped_at_s - started_s) == (1, pytest.approx(4, abs=0.1))
    assert "Error: the lock job was lost, so the command was stopped: the lease " in result.stderr
    assert "release" not in result.stderr


def test_command_is_not_started_while_lease_renewal_is_overdue(
    loop: MemoryLoop, children: FakeChildren
) -> None:
    """The command would be stopped immediately, and a standby that has waited for days would exit."""
    lease = SimpleNamespace(valid_until=loop.time() + 10, lost=False)
    loop.call_later(5, setattr, lease, "valid_until", loop.time() + 60)
    children.program = lambda: advance(1_000)
    assert run_under_lease(cast(Run, lease), ("work",), {}, SupervisionLimits(10), ttl_s=60).exit_code == 0
    lease.valid_until = loop.time() + 10
    loop.call_later(5, setattr, lease, "lost", True)
    with pytest.raises(CommandAborted, match="the command was not started"):
        run_under_lease(cast(Run, lease), ("work",), {}, SupervisionLimits(10), ttl_s=60)
    assert len(children) == 1


def test_failed_lock_release_warns_but_exits_0(node: RestNode, children: FakeChildren) -> None:
    async def program() -> None:
        node.service.propose_error = NoQuorum("no leader")

    children.program = program
    result = run(node, "lock", "job", "--ttl", "60s", "--timeout", "3s", "--", "work")
    assert result.exit_code == 0
    assert result.stderr.startswith("Can't release the lock job (")
    assert result.stderr.endswith("). It expires within 60 s\n")


def test_lock_holder_value_contains_process_id(node: RestNode, children: FakeChildren) -> None:
    async def program() -> None:
        async with AsyncClient(node.url, learn=False) as client:
            assert f"process {os.getpid()} on " in (await client.lock_info("job")).holder.value.decode()

    children.program = program
    assert run(node, "lock", "job", "--", "work").exit_code == 0


@pytest.mark.parametrize(
    ("line", "command"),
    [("job -- true --tll -- x", "true --tll -- x"), ("job true", "true"), ("-- -job true", "true")],
)
def test_command_is_accepted_with_or_without_double_dash(
    node: RestNode, children: FakeChildren, line: str, command: str
) -> None:
    assert run(node, "lock", *line.split()).exit_code == 0
    assert [" ".join(child.command) for child in children] == [command]


@pytest.mark.usefixtures("children")
def test_limit_option_caps_number_of_lock_holders(node: RestNode) -> None:
    with Client(node.url, learn=False) as client:
        for code in (0, 1):
            client.locks.acquire("job", client.grant(1000).lease, wait=0, limit=2)
            assert run(node, "lock", "job", "--limit", "2", "--wait", "0s", "--", "true").exit_code == code
    assert run(node, "lock", "job", "--limit", "3", "--wait", "0s", "--", "true").exit_code == 0


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("lock --tll 2 job -- true", "No such option"),
        ("lock job --tll 2 -- true", "No such option"),
        ("election campaign --vale me cron -- true", "No such option"),
        ("service register --tll 2 web host:80 -- true", "No such option"),
        ("lock my job -- true", "unexpected argument 'job'"),
        ("election campaign cron me -- true", "unexpected argument 'me'"),
        ("service register web -- true now", "an argument is missing"),
    ],
)
def test_invalid_arguments_before_double_dash_are_usage_errors(node: RestNode, line: str, said: str) -> None:
    result = run(node, *line.split())
    assert (result.exit_code, node.store.revision) == (2, 0)
    assert said in result.stderr


def test_lease_subcommands_print_results_and_fail_for_revoked_lease(node: RestNode) -> None:
    result = run(node, "lease", "grant", "30s")
    assert (result.exit_code, result.output) == (0, "1\n")
    result = run(node, "lease", "grant", "30s", "--id", "7", "--output", "json")
    assert json.loads(result.output) == {"lease": 7, "ttl_ms": 30_000, "revision": 0}
    node.run(node.service.propose(encode_put(b"a\n", b"", lease=7)))
    assert run(node, "lease", "get", "7").output == "lease 7: at most 30s of 30s left\na\\n\n"
    node.service.leads = True
    node.service.time_ms = 10_000
    assert run(node, "lease", "keepalive", "7").output == "renewed lease 7 for 30s\n"
    assert run(node, "lease", "list").output == ("LEASE  TTL  REMAINING\n1      30s  20s\n7      30s  30s\n")
    listed = json.loads(run(node, "lease", "list", "--output", "json").output)
    assert [lease["lease"] for lease in listed] == [1, 7]
    result = run(node, "lease", "revoke", "7")
    assert (result.exit_code, result.output) == (0, "revoked lease 7 and deleted 1 key\n")
    for verb in ("revoke", "keepalive", "get"):
        result = run(node, "lease", verb, "7")
        assert (result.exit_code, result.output) == (
            1,
            "Error: there is no lease 7; it may have expired or been revoked\n",
        )
    assert run(node, "lease", "grant", "soon").exit_code == 2
    assert run(node, "lease", "get", "x").exit_code == 2


@pytest.mark.parametrize(
    "arguments", [["job"], ["job", "* * *", "--", "true"], ["{job}", "* * * * *", "--", "true"]]
)
def test_cron_rejects_invalid_arguments_without_writing(node: RestNode, arguments: list[str]) -> None:
    assert run(node, "cron", *arguments).exit_code == 2
    assert node.store.revision == 0
