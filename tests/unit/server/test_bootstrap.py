"""How initial members create a cluster, in virtual time: with real directories and logs on simulated disks,
and messages that are delivered directly. Whatever restarts or loses its disk, there is never a second
cluster.
"""

from __future__ import annotations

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
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.bootstrap import InitialClusterState, write_restored_data
from tests.support.scale import scaled
from tests.support.server.bootstrap import Machine, machines
from tests.support.storage.bootstrap import META, machine
from tests.support.storage.samples import DIRECTORY
from tests.support.virtual_time import advance


def check_one_cluster(*all_machines: Machine) -> None:
    """All that belong to one belong to the same, and their logs begin alike."""
    members = [each for each in all_machines if each.identity.cluster_id]
    assert len({each.identity.cluster_id for each in members}) <= 1
    assert len({each.log for each in members}) <= 1


async def test_a_cluster_is_created_once_all_initial_members_have_answered() -> None:
    n1, n2, n3 = machines()
    n1.start()
    n2.start()
    await advance(60_000)
    for each in (n1, n2):
        assert each.bootstrap is not None
        assert each.bootstrap.waiting_for == {"n3": "nobody listens there"}
        assert not each.identity.cluster_id
    n3.start()
    await advance(20)  # it isn't waited for the next regular question
    check_one_cluster(n1, n2, n3)
    ids = [each.identity.cluster_id for each in (n1, n2, n3)]
    assert "" not in ids
    members = decode_membership(n3.log[0].data)
    assert members.cluster_ids == (ids[0],)
    assert dict(members.incarnations) == {
        each.name: Incarnation(each.identity.directory, 0, "") for each in (n1, n2, n3)
    }
    assert members.addresses == (("n1", "n1:1"), ("n2", "n2:1"), ("n3", "n3:1"))


async def test_a_cluster_of_one_begins_at_once_at_the_newest_level() -> None:
    (one,) = machines("n1")
    one.start()
    await advance(1)
    assert one.identity.cluster_id
    machine = KvMachine()
    for entry in one.log:
        if entry.kind is EntryKind.BATCH:
            machine.apply(entry.time_ms, entry.data)
    assert (machine.feature_level, machine.store.revision) == (FEATURE_LEVEL, 0)


@pytest.mark.parametrize("seed", range(scaled(24)))
async def test_initial_members_that_restart_or_lose_disks_never_create_two_clusters(seed: int) -> None:
    random = Random(seed)
    all_machines = machines()
    lost: list[str] = []  # disks that were lost after a cluster had been created
    for _ in range(30):
        each = random.choice(all_machines)
        match random.randrange(4):
            case 0:
                await each.stop()
            case 1 if not lost:
                await each.stop()
                if any(other.identity.cluster_id for other in all_machines):
                    lost.append(each.name)
                each.lose_disk()
            case _:
                if each.task is None:
                    each.start()
        await advance(random.choice([0, 1, 2, 3, 10, 1_500]))
        check_one_cluster(*all_machines)
    for each in all_machines:
        if each.task is None or each.task.done():
            await each.stop()
            each.start()
            each.task = each.task or asyncio.create_task(asyncio.sleep(0))
    await advance(10_000)
    check_one_cluster(*all_machines)
    for each in all_machines:
        if each.name in lost:
            continue
        assert each.identity.cluster_id, f"{each.name} waits for ever: {each.failure}"
    for each in all_machines:
        await each.stop()


async def test_an_initial_member_that_crashed_before_it_was_told_is_let_in_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    n1, n2, n3 = machines()
    for each in (n1, n2, n3):
        each.start()

    def crash() -> None:
        monkeypatch.setattr(n3, "answer", lambda question: None)

    n1.begins = crash
    await advance(100)
    assert n1.identity.cluster_id == n2.identity.cluster_id != ""
    directory = n3.identity.directory
    await n3.stop()
    await n1.stop()  # the creator isn't needed any more
    n3.start()
    await advance(3_000)
    check_one_cluster(n1, n2, n3)
    assert (n3.identity.cluster_id, n3.identity.directory) == (n2.identity.cluster_id, directory)


async def test_an_initial_member_that_is_stopped_when_it_hears_of_the_cluster_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    n1, n2, n3 = machines()
    answer = n2.answer
    stopped = []

    def answer_and_stop(question: bytes) -> bytes | None:
        if isinstance(decode_bootstrap_message(question), InitialClusterState):
            assert n2.task is not None
            try:
                return answer(question)
            finally:
                stopped.append(n2.task.cancel())
        return answer(question)

    monkeypatch.setattr(n2, "answer", answer_and_stop)
    for each in (n1, n2, n3):
        each.start()
    await advance(100)
    assert stopped == [True]
    assert n2.task is not None
    assert n2.task.cancelled()
    assert n3.identity.cluster_id


async def test_an_initial_member_whose_disk_was_lost_is_told_what_to_do() -> None:
    n1, n2, n3 = machines()
    for each in (n1, n2, n3):
        each.start()
    await advance(100)
    await n3.stop()
    n3.lose_disk()
    n3.start()
    await advance(100)
    assert n3.failure is not None
    assert n3.failure.exit_code == 65
    assert "raftkv member replace n3 n3-" in str(n3.failure)
    assert not n3.identity.cluster_id


async def test_restored_initial_members_must_have_the_same_data() -> None:
    n1, n2, n3 = all_machines = machines()

    def restore(each: Machine, keys: int) -> None:
        chunks = machine(keys).export()
        write_restored_data(
            each.files,
            DIRECTORY,
            each.name,
            last_entry=META,
            cluster_ids=("0123456789abcdef",),
            chunks=chunks,
        )

    restore(n1, 30)
    restore(n2, 29)
    for each in all_machines:
        each.start()
    await advance(5_000)
    assert n1.bootstrap is not None
    assert sorted(n1.bootstrap.waiting_for) == ["n2", "n3"], "another backup, and none"
    assert "restored data differs" in n1.bootstrap.waiting_for[n2.name]
    for each in (n2, n3):
        await each.stop()
        each.lose_disk()
        restore(each, 30)
        each.start()
    await advance(2_000)
    check_one_cluster(*all_machines)
    members = decode_membership(n2.log[0].data)
    assert members.cluster_ids == (n1.identity.cluster_id, "0123456789abcdef")


async def test_initial_members_with_other_lists_don_t_create_a_cluster() -> None:
    network: dict[str, Machine] = {}
    n1 = Machine("n1", network, ("n1", "n2"))
    n2 = Machine("n2", network, ("n1", "n2", "n3"))
    n3 = Machine("n3", network)
    for each in (n1, n2, n3):
        each.start()
    await advance(5_000)
    assert [each.identity.cluster_id for each in (n1, n2, n3)] == ["", "", ""]
    assert n1.bootstrap is not None
    assert "lists other members (n1, n2, n3)" in n1.bootstrap.waiting_for[n2.name]
    for each in (n1, n2, n3):
        await each.stop()


@pytest.mark.parametrize("name", ["directory", "address"])
def test_a_list_of_letters_is_no_text(name: str) -> None:
    initial_member = {
        "node": "n1",
        "directory": "d",
        "address": "a:1",
        "initial_members": ["n1"],
        "checksum": "",
    }
    answer = {"kind": "initial_member", "level": FEATURE_LEVEL, **initial_member}
    assert isinstance(decode_bootstrap_message(json.dumps(answer).encode()), InitialMemberMessage)
    with pytest.raises(ValueError, match="text"):
        decode_bootstrap_message(json.dumps({**answer, name: ["a"]}).encode())
