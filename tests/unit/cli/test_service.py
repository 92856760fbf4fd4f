"""Tests for ``raftkv service``, in virtual time."""

import json
import time
from types import SimpleNamespace

import pytest

from raftkv import AsyncClient
from raftkv.cli import output
from raftkv.cli.coordination.health_check import BackgroundHealthChecker
from raftkv.errors import NoQuorum
from tests.support.api.node import RestNode
from tests.support.cli.in_memory import FakeChildren
from tests.support.cli.lock_holders import WEB, list_queued_leases
from tests.support.cli.run_commands import run
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.encoded import encode_revoke
from tools.harness.waiting import until

LIST_HEADER = "ID  ADDRESS  LEASE  META\n"
REGISTER = ("service", "register", "web", "h:80")


def test_registered_instance_is_listed_until_removed(node: RestNode) -> None:
    result = run(node, "service", "register", "web", "h:80", "--id", "i1", "--meta", '{"zone": "a"}')
    assert (result.exit_code, result.output) == (0, "i1 is registered with lease 1\n")
    assert run(node, "service", "list", "web").output == (
        'ID  ADDRESS  LEASE  META\ni1  h:80     1      {"zone": "a"}\n'
    )
    (instance,) = json.loads(run(node, "service", "list", "web", "--output", "json").output)["instances"]
    assert (instance["id"], instance["address"], instance["meta"]) == ("i1", "h:80", {"zone": "a"})
    assert run(node, "service", "list").output == "SERVICE\nweb\n"
    result = run(node, "service", "remove", "web", "i1")
    assert (result.exit_code, result.stdout) == (0, "removed instance i1 of web (revision 2)\n")
    assert "it registers again" in result.stderr
    result = run(node, "service", "remove", "web", "i1")
    assert (result.exit_code, result.output) == (1, "Error: there is no instance i1 of web\n")
    assert run(node, "service", "list", "web").output == LIST_HEADER


def test_list_on_terminal_prints_table_without_interpreting_markup(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "is_stdout_terminal", lambda: True)
    assert run(node, "service", "list", "web").output == "no instances of web\n"
    assert run(node, "service", "register", "web", "[red]h:80", "--id", "i1").exit_code == 0
    head, row = run(node, "service", "list", "web").output.splitlines()
    assert (head.split(), row.split()) == (["ID", "ADDRESS", "LEASE", "META"], ["i1", "[red]h:80", "1"])


def test_instance_registered_with_existing_lease_is_removed_on_revoke(node: RestNode) -> None:
    assert run(node, "lease", "grant", "1h", "--id", "7").exit_code == 0
    result = run(node, "service", "register", "web", "h:80", "--lease", "7", "--output", "json")
    assert json.loads(result.output)["lease"] == 7
    assert run(node, "lease", "revoke", "7").exit_code == 0
    assert list_queued_leases(node, WEB) == []
    assert run(node, "service", "register", "web", "h:80", "--lease", "7").exit_code == 1


@pytest.mark.parametrize("relists", [False, True])
def test_revoked_lease_stops_command_unless_relist_option_is_set(
    node: RestNode, children: FakeChildren, relists: bool
) -> None:
    async def program() -> int:
        assert list_queued_leases(node, WEB) == [1]
        await node.service.propose(encode_revoke(1))
        await until(lambda: list_queued_leases(node, WEB) == [2])
        return 7

    children.program = program
    result = run(node, *REGISTER, "--ttl", "500ms", *["--relist"] * relists, "--", "work")
    assert result.exit_code == (7 if relists else 1)
    assert ("lease 1 has ended, so the command was stopped" in result.stderr) != relists
    assert (list_queued_leases(node, WEB), len(node.service.machine.leases)) == ([], 0)


@pytest.mark.parametrize("backup_has_lease", [False, True])
def test_command_continues_and_registers_again_after_quick_restore(
    node: RestNode, children: FakeChildren, backup_has_lease: bool
) -> None:
    async def program() -> int:
        if not backup_has_lease:
            await node.service.propose(encode_revoke(1))
        node.service.previous_cluster_ids = (node.service.cluster_id,)
        node.service.cluster_id = "00000000000000aa"
        await until(lambda: list_queued_leases(node, WEB) == [2])
        return 7

    children.program = program
    result = run(node, *REGISTER, "--ttl", "6s", "--", "work")
    assert result.exit_code == 7, result.stderr


def test_command_survives_restore_of_another_group_but_not_later_revocation(
    node: RestNode, children: FakeChildren
) -> None:
    async def program() -> int:
        # The cluster id at the client's endpoints doesn't change.
        await node.service.propose(encode_revoke(1))
        store = node.service.machine.store
        store.restored_revision = store.revision
        await until(lambda: list_queued_leases(node, WEB) == [2])
        await node.service.propose(encode_revoke(2))
        await until(lambda: list_queued_leases(node, WEB) == [3])
        return 7

    children.program = program
    result = run(node, *REGISTER, "--ttl", "6s", "--", "work")
    assert "lease 2 has ended, so the command was stopped" in result.stderr


def test_removed_instance_registers_again_while_command_runs(node: RestNode, children: FakeChildren) -> None:
    async def program() -> int:
        async with AsyncClient(node.url, learn=False) as operator:
            assert (await operator.deregister("web", "i1")).deleted
        await advance(6000)
        assert list_queued_leases(node, WEB) == [1]
        return 7

    children.program = program
    result = run(node, *REGISTER, "--id", "i1", "--ttl", "6s", "--", "work")
    assert result.exit_code == 7
    assert "removed or replaced" in result.stderr
    assert list_queued_leases(node, WEB) == []


def test_register_exits_4_without_quorum_and_3_on_unknown_outcome(node: RestNode) -> None:
    node.service.propose_error = NoQuorum("no leader")
    assert run(node, *REGISTER, "--timeout", "2s", "--", "true").exit_code == 4
    assert run(node, *REGISTER, "--timeout", "2s").exit_code == 4
    node.service.propose_error = RuntimeError("who knows")
    assert run(node, *REGISTER).exit_code == 3
    node.service.barrier_error = NoQuorum("no leader")
    assert run(node, "service", "list", "--timeout", "1s").exit_code == 4


def test_lease_with_command_and_invalid_meta_are_usage_errors(node: RestNode) -> None:
    assert run(node, *REGISTER, "--meta", "{").exit_code == 2
    assert run(node, *REGISTER, "--lease", "7", "--", "true").exit_code == 2


def test_watch_prints_added_changed_and_removed_instances(loop: MemoryLoop, node: RestNode) -> None:
    async def change() -> None:
        async with AsyncClient(node.url, learn=False) as client:
            await advance(1_000)
            await client.add_instance("web", id="i2", address="h:82", meta=[2], ttl=10)
            await advance(1_000)
            await client.add_instance("web", id="i1", address="h:81", ttl=10)
            await advance(1_000)
            await client.deregister("web", "i2")

    assert run(node, *REGISTER, "--id", "i1").exit_code == 0
    loop.start(change())
    result = run(node, "service", "watch", "web", "--limit", "4")
    assert result.exit_code == 0
    assert result.output.splitlines() == [
        "added\ti1\th:80\t1\t",
        "added\ti2\th:82\t2\t[2]",
        "changed\ti1\th:81\t3\t",
        "removed\ti2\th:82\t2\t[2]",
    ]
    event = json.loads(run(node, "service", "watch", "web", "--limit", "1", "--output", "json").output)
    assert [instance["address"] for instance in event["instances"]] == ["h:81"]


# -- health checks -------------------------------------------------------------------------------------------


def test_health_check_runs_periodically_and_prints_only_state_changes(
    command_loop: MemoryLoop, capsys: pytest.CaptureFixture[str]
) -> None:
    errors = [None, None, OSError("refused"), ValueError("again"), None, SystemExit()]
    probes = []

    def probe(timeout_s: float) -> None:
        probes.append((round(time.monotonic() - started_s), timeout_s))
        command_loop.skip(1)
        if error := errors.pop(0):
            raise error

    started_s = time.monotonic()
    assert BackgroundHealthChecker(probe, 5).is_healthy
    assert probes == [(at_s, 5) for at_s in range(0, 30, 5)]
    assert capsys.readouterr().err.splitlines() == [
        "the health check passes",
        "the health check fails, so the instance isn't listed: refused",
        "the health check passes",
    ]


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Replace the health checker with a stub whose result the test controls."""
    check = SimpleNamespace(is_healthy=False)
    monkeypatch.setattr("raftkv.cli.coordination.service.BackgroundHealthChecker", lambda *_: check)
    return check


def test_instance_is_registered_only_while_health_check_passes(
    node: RestNode, children: FakeChildren, check: SimpleNamespace
) -> None:
    async def program() -> None:
        await advance(2_000)
        assert node.store.revision == 0
        for check.is_healthy in (True, False, True, False):
            await advance(2_000)
            assert len(list_queued_leases(node, WEB)) == check.is_healthy

    children.program = program
    assert run(node, *REGISTER, "--check-command", "true", "--", "work").exit_code == 0


def test_rejected_registration_with_health_check_exits_nonzero(
    node: RestNode, check: SimpleNamespace
) -> None:
    check.is_healthy = True
    assert run(node, "service", "register", "w" * 5000, "h:80", "--check-command", "true").exit_code != 0
