"""Tests for cluster bootstrap: no restart or disk loss may ever create a second cluster.

They run in virtual time, with real directories and logs on simulated disks. Messages are delivered directly.
"""

import asyncio
import json
from random import Random

import pytest

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import EntryKind, Incarnation
from raftkv.server.bootstrap.rules import (
    InitialMemberMessage,
    decode_bootstrap_message,
)
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.bootstrap import InitialClusterState, write_restored_data
from tests.support.scale import scaled
from tests.support.server.bootstrap import SimulatedMember, make_initial_members
from tests.support.storage.bootstrap import META, make_machine
from tests.support.storage.samples import DIRECTORY
from tests.support.virtual_time import advance


def check_one_cluster(*all_machines: SimulatedMember) -> None:
    """Assert that all bootstrapped machines have the same cluster ID and initial log."""
    members = [host for host in all_machines if host.identity.cluster_id]
    assert len({member.identity.cluster_id for member in members}) <= 1
    assert len({member.log for member in members}) <= 1


async def test_cluster_is_created_only_after_all_initial_members_respond() -> None:
    n1, n2, n3 = make_initial_members()
    n1.start()
    n2.start()
    await advance(60_000)
    for host in (n1, n2):
        assert host.bootstrap is not None
        assert host.bootstrap.waiting_for == {"n3": "nobody listens there"}
        assert not host.identity.cluster_id
    n3.start()
    await advance(20)  # sooner than the next periodic request
    check_one_cluster(n1, n2, n3)
    ids = [host.identity.cluster_id for host in (n1, n2, n3)]
    assert "" not in ids
    members = decode_membership(n3.log[0].data)
    assert members.cluster_ids == (ids[0],)
    assert dict(members.incarnations) == {
        host.name: Incarnation(host.identity.directory, 0, "") for host in (n1, n2, n3)
    }
    assert members.addresses == (("n1", "n1:1"), ("n2", "n2:1"), ("n3", "n3:1"))


async def test_single_node_cluster_bootstraps_immediately_at_latest_feature_level() -> None:
    (host,) = make_initial_members("n1")
    host.start()
    await advance(1)
    assert host.identity.cluster_id
    machine = KvMachine()
    for entry in host.log:
        if entry.kind is EntryKind.BATCH:
            machine.apply(entry.time_ms, entry.data)
    assert (machine.feature_level, machine.store.revision) == (FEATURE_LEVEL, 0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(24)))
async def test_restarts_and_disk_loss_never_create_two_clusters(seed: int) -> None:
    random = Random(seed)
    all_machines = make_initial_members()
    lost: list[str] = []  # disks that were lost after a cluster had been created
    for _ in range(30):
        host = random.choice(all_machines)
        match random.randrange(4):
            case 0:
                await host.stop()
            case 1 if not lost:
                await host.stop()
                if any(other.identity.cluster_id for other in all_machines):
                    lost.append(host.name)
                host.lose_disk()
            case _:
                if host.task is None:
                    host.start()
        await advance(random.choice([0, 1, 2, 3, 10, 1_500]))
        check_one_cluster(*all_machines)
    for host in all_machines:
        if host.task is None or host.task.done():
            await host.stop()
            host.start()
            host.task = host.task or asyncio.create_task(asyncio.sleep(0))
    await advance(10_000)
    check_one_cluster(*all_machines)
    for host in all_machines:
        if host.name in lost:
            continue
        assert host.identity.cluster_id, f"{host.name} waits for ever: {host.failure}"
    for host in all_machines:
        await host.stop()


async def test_initial_member_that_missed_cluster_creation_is_admitted_after_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    n1, n2, n3 = make_initial_members()
    for host in (n1, n2, n3):
        host.start()

    def crash() -> None:
        monkeypatch.setattr(n3, "handle_request", lambda question: None)

    n1.before_log_init = crash
    await advance(100)
    assert n1.identity.cluster_id == n2.identity.cluster_id != ""
    directory = n3.identity.directory
    await n3.stop()
    await n1.stop()  # the creator isn't needed any more
    n3.start()
    await advance(3_000)
    check_one_cluster(n1, n2, n3)
    assert (n3.identity.cluster_id, n3.identity.directory) == (n2.identity.cluster_id, directory)


async def test_bootstrap_task_can_be_cancelled_while_receiving_initial_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    n1, n2, n3 = make_initial_members()
    answer = n2.handle_request
    stopped = []

    def answer_and_stop(request: bytes) -> bytes | None:
        if isinstance(decode_bootstrap_message(request), InitialClusterState):
            assert n2.task is not None
            try:
                return answer(request)
            finally:
                stopped.append(n2.task.cancel())
        return answer(request)

    monkeypatch.setattr(n2, "handle_request", answer_and_stop)
    for host in (n1, n2, n3):
        host.start()
    await advance(100)
    assert stopped == [True]
    assert n2.task is not None
    assert n2.task.cancelled()
    assert n3.identity.cluster_id


async def test_initial_member_with_lost_disk_exits_with_member_replace_advice() -> None:
    n1, n2, n3 = make_initial_members()
    for host in (n1, n2, n3):
        host.start()
    await advance(100)
    await n3.stop()
    n3.lose_disk()
    n3.start()
    await advance(100)
    assert n3.failure is not None
    assert n3.failure.exit_code == 65
    assert "raftkv member replace n3 n3-" in str(n3.failure)
    assert not n3.identity.cluster_id


async def test_bootstrap_waits_until_all_members_have_same_restored_data() -> None:
    n1, n2, n3 = all_machines = make_initial_members()

    def restore(host: SimulatedMember, keys: int) -> None:
        chunks = make_machine(keys).export()
        write_restored_data(
            host.files,
            DIRECTORY,
            host.name,
            last_entry=META,
            cluster_ids=("0123456789abcdef",),
            chunks=chunks,
        )

    restore(n1, 30)
    restore(n2, 29)
    for host in all_machines:
        host.start()
    await advance(5_000)
    assert n1.bootstrap is not None
    assert sorted(n1.bootstrap.waiting_for) == ["n2", "n3"], "another backup, and none"
    assert "restored data differs" in n1.bootstrap.waiting_for[n2.name]
    for host in (n2, n3):
        await host.stop()
        host.lose_disk()
        restore(host, 30)
        host.start()
    await advance(2_000)
    check_one_cluster(*all_machines)
    members = decode_membership(n2.log[0].data)
    assert members.cluster_ids == (n1.identity.cluster_id, "0123456789abcdef")


async def test_mismatched_initial_member_lists_prevent_bootstrap() -> None:
    network: dict[str, SimulatedMember] = {}
    n1 = SimulatedMember("n1", network, ("n1", "n2"))
    n2 = SimulatedMember("n2", network, ("n1", "n2", "n3"))
    n3 = SimulatedMember("n3", network)
    for host in (n1, n2, n3):
        host.start()
    await advance(5_000)
    assert [host.identity.cluster_id for host in (n1, n2, n3)] == ["", "", ""]
    assert n1.bootstrap is not None
    assert "lists other members (n1, n2, n3)" in n1.bootstrap.waiting_for[n2.name]
    for host in (n1, n2, n3):
        await host.stop()


@pytest.mark.parametrize("name", ["directory", "address"])
def test_bootstrap_message_with_list_in_string_field_is_rejected(name: str) -> None:
    initial_member = {
        "node": "n1",
        "directory": "d",
        "address": "a:1",
        "initial_members": ["n1"],
        "checksum": "",
    }
    message = {"kind": "initial_member", "level": FEATURE_LEVEL, **initial_member}
    assert isinstance(decode_bootstrap_message(json.dumps(message).encode()), InitialMemberMessage)
    with pytest.raises(ValueError, match="Expected `str`"):
        decode_bootstrap_message(json.dumps({**message, name: ["a"]}).encode())
    with pytest.raises(ValueError, match="text"):
        decode_bootstrap_message(json.dumps({**message, name: "a\nb"}).encode())
