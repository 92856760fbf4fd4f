"""One backup covers all groups of a sharded store, also while shards move, or else there is none."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterator
from itertools import chain, product, repeat
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import urlopen

import pytest

from raftkv import Client
from raftkv.backup import download
from raftkv.backup.parts import source_of
from raftkv.errors import CrossShard
from raftkv.kv.machine.restore import initial_chunks
from raftkv.kv.machine.shards import Holding, Stage
from raftkv.storage.segment import FileOwner
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.groups import KEY, SHARD, Groups, url_of
from tests.support.api.node import BACKED_UP, OWNER, FakeService, RestNode
from tests.support.backup.commands import backup, restore, run
from tests.support.backup.files import started, tar_file
from tests.support.database.sharded import ShardedStore
from tests.support.loop_thread import LoopThread
from tests.support.pipes import piped
from tests.support.waiting import DEADLINE_S

STAYS = "stays"  # a key of a shard that doesn't move


@pytest.fixture
def groups(loop_thread: LoopThread, request: pytest.FixtureRequest) -> Iterator[Groups]:
    """Each has one key. The parameter, if any, is their root token."""
    groups = Groups(loop_thread, getattr(request, "param", None))
    for key in (KEY, STAYS):
        assert groups.ask(groups.home, "PUT", f"/v1/kv/{key}", b"v").status == 201
    groups.move("g2")
    yield groups
    groups.close()


@pytest.fixture
def file(groups: Groups, tmp_path: Path) -> Path:
    """A backup that g2 was asked for."""
    path = tmp_path / "all.snap"
    result = backup(path, endpoints=url_of(groups.other))
    assert result.exit_code == 0, result.output
    return path


def snapshot_of(node: RestNode) -> bytes:
    with urlopen(f"{url_of(node)}/v1/snapshot") as response:
        return bytes(response.read())


def verified(path: Path, *options: str) -> dict[str, Any]:
    result = run("snapshot", "verify", path, "--output", "json", *options)
    assert result.exit_code == 0, result.output
    return dict(json.loads(result.output))


def shares(document: dict[str, Any]) -> list[tuple[str, int, int]]:
    return [(group["group"], group["shards"], group["keys"]) for group in document["groups"]]


def restored_keys(file: Path, directory: Path, *options: str) -> list[str]:
    result = restore(file, directory, *options)
    assert result.exit_code == 0, result.output
    store = started(directory).machine.store
    return [key for key in (KEY, STAYS) if store.get(key.encode())]


# -- backup ------------------------------------------------------------------------------------------------


def test_any_group_gives_a_backup_of_all(groups: Groups, tmp_path: Path) -> None:
    g1, g2 = ("g1", 255, 1), ("g2", 1, 1)
    for node, expected in ((groups.home, [g1, g2]), (groups.other, [g2, g1])):
        path = tmp_path / "all.snap"
        done = json.loads(backup(path, "--force", "--output", "json", endpoints=url_of(node)).output)
        assert (done["keys"], shares(done)) == (2, expected)
        assert {**verified(path), "endpoint": url_of(node)} == done
        assert (list(tmp_path.iterdir()), path.stat().st_mode & 0o777) == ([path], 0o600)


def test_standard_output_gets_the_tar_file(groups: Groups, file: Path) -> None:
    result = run("backup", "-", "--endpoints", url_of(groups.other))
    assert result.stdout_bytes == file.read_bytes()
    assert result.stderr.startswith("standard output: 2 keys in 2 groups")


@pytest.mark.parametrize("groups", [ROOT_TOKEN], indirect=True)
def test_all_groups_get_the_credentials(groups: Groups, tmp_path: Path) -> None:
    path, token = tmp_path / "all.snap", tmp_path / "token"
    token.write_text(ROOT_TOKEN)
    assert backup(path, endpoints=url_of(groups.other)).exit_code == 1
    assert backup(path, "--token-file", str(token), endpoints=url_of(groups.other)).exit_code == 0
    assert len(verified(path)["groups"]) == 2
    with piped(ROOT_TOKEN) as pipe:
        done = backup(tmp_path / "again.snap", "--token-file", str(pipe), endpoints=url_of(groups.other))
    assert done.exit_code == 0, done.output


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize("previous", [False, True], ids=["a stranger", "a restored copy"])
def test_another_cluster_at_an_address_is_no_part(groups: Groups, previous: bool, tmp_path: Path) -> None:
    real = groups.other.service
    groups.other.restart(
        FakeService(
            machine=real.machine,
            cluster_id="2" * 16,
            previous_cluster_ids=[real.cluster_id] * previous,
            other_groups=real.other_groups,
        )
    )
    result = backup(tmp_path / "b", endpoints=url_of(groups.home))
    assert result.exit_code == 1
    assert "no backup was made, because group g2 can't be read" in result.output
    assert f"not a node of cluster {real.cluster_id}" in result.output
    result = backup(tmp_path / "b", endpoints=url_of(groups.other))
    assert (result.exit_code, "isn't a group of its store" in result.output) == (1, True)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("misses", [1, download.ATTEMPTS])
def test_parts_that_miss_a_moving_shard_are_taken_again(
    groups: Groups, misses: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The target's first snapshots are from before the move, and the source's from after it."""
    service = groups.home.service
    early = FakeService(cluster_id=service.cluster_id)
    restoring = early.machine.restorer()
    for chunk in service.machine.export():
        restoring.feed(chunk)
    restoring.finish()
    groups.move("g1")
    snapshots = map(FakeService.backup, chain(repeat(early, misses), repeat(service)))
    monkeypatch.setattr(service, "backup", snapshots.__next__)
    result = backup(tmp_path / "b", endpoints=url_of(groups.other))
    if misses < download.ATTEMPTS:
        assert shares(verified(tmp_path / "b")) == [("g2", 0, 0), ("g1", 256, 2)]
    else:
        assert f"no part has the current keys of 1 shard: {SHARD}. No backup was made" in result.output
        assert (result.exit_code, list(tmp_path.iterdir())) == (1, [])


def test_the_client_gives_no_partial_backup(groups: Groups) -> None:
    with (
        Client(url_of(groups.home), timeout=DEADLINE_S) as client,
        pytest.raises(CrossShard, match="raftkv backup"),
    ):
        list(client.backup())


class Moment(NamedTuple):
    """What a group has of the shard from the time ``begin`` to ``end``. The key's value is a time."""

    begin: int
    end: int
    held: Holding
    table_epoch: int
    value: int | None


async def test_parts_of_any_moments_have_all_earlier_writes_or_are_refused() -> None:
    """The shard moves around, and its key is written whenever a group begins to serve it."""
    store = ShardedStore()
    await store.begin()
    moments: dict[str, list[Moment]] = {name: [] for name in store.services}
    written: list[int] = []  # at each time, the value that was acknowledged last

    def look() -> bool:
        now = len(written)
        table_epoch = store.table.owners[SHARD].epoch
        written.append(written[-1] if written else 0)
        for name, service in store.services.items():
            machine, shards = service.machine, service.machine.shards
            assert shards is not None
            held = shards.held[SHARD]
            if held.stage is Stage.SERVING and not (moments[name] and moments[name][-1].held == held):
                machine.store.put(KEY.encode(), b"%d" % now, None)
                written[now] = now
            item = machine.store.get(KEY.encode())
            state = held, table_epoch * (name == "g1"), item and int(item.value)
            if moments[name] and moments[name][-1][2:] == state:
                moments[name][-1] = moments[name][-1]._replace(end=now)
            else:
                moments[name].append(Moment(now, now, *state))
        return False

    store.fails = look
    for group in ("g2", "g3", "g2", "g1"):
        await store.admins["g1"].move(SHARD, group, store.deadline)
        await store.settle()
    accepted, refused = set(), 0
    for parts in product(*moments.values()):
        source = source_of([part.held for part in parts], parts[0].table_epoch)
        first = min(part.end for part in parts)  # the latest time at which the backup may have begun
        if source is None:
            assert max(part.begin for part in parts) > first, "parts of one moment are always complete"
            refused += 1
        else:
            assert (parts[source].value or 0) >= written[first], parts
            accepted.add(parts[source].held.stage)
    assert (accepted, refused > 0) == ({Stage.SERVING, Stage.FROZEN}, True)


# -- verify ------------------------------------------------------------------------------------------------


def test_a_key_in_two_parts_counts_once(groups: Groups, tmp_path: Path) -> None:
    g2 = snapshot_of(groups.other)
    groups.move("g1")
    found = verified(tar_file(tmp_path, g1=snapshot_of(groups.home), g2=g2))
    assert (found["keys"], shares(found)) == (2, [("g1", 256, 2), ("g2", 0, 0)])


def test_verify_needs_all_groups_and_shards(groups: Groups, tmp_path: Path) -> None:
    g1, g2 = snapshot_of(groups.home), snapshot_of(groups.other)
    groups.move("g1")
    for parts, problem in (
        ({"g1": g1}, "there is no part for group g2"),
        ({"g2": g2}, "there is no part for the home cluster"),
        ({"g1": g1, "g2": g1}, "it is not a snapshot of group g2"),
        ({"g1": g1, "g2": snapshot_of(groups.other)}, f"the current keys of 1 shard: {SHARD}"),
    ):
        result = run("snapshot", "verify", tar_file(tmp_path, **parts))
        assert (result.exit_code, problem in result.output) == (1, True), result.output


def test_a_group_that_waits_for_its_confirmation_covers_nothing(groups: Groups, tmp_path: Path) -> None:
    """The home cluster lists a restored group before it tells it which shards it still owns."""
    service = groups.other.service
    encoder = SnapshotEncoder(FileOwner(cluster_id=service.cluster_id, node_id=OWNER.node_id), BACKED_UP)
    pieces = [encoder.begin(b""), *map(encoder.chunk, initial_chunks(service.machine.export(), 10**6))]
    path = tar_file(tmp_path, g1=snapshot_of(groups.home), g2=b"".join([*pieces, encoder.end()]))
    result = run("snapshot", "verify", path)
    assert (result.exit_code, "group g2 wasn't confirmed" in result.output) == (1, True)


def test_damage_is_found_and_spares_the_parts_before_it(file: Path, tmp_path: Path) -> None:
    with tarfile.open(file) as packed:
        last = packed.getmembers()[-1]
    intact = file.read_bytes()
    variants = [intact[:at] for at in (last.offset, last.offset + 100, last.offset_data + 600)]
    variants += [intact[:at] + b"\xff" + intact[at + 1 :] for at in (last.offset, last.offset_data + 100)]
    for number, content in enumerate(variants):
        file.write_bytes(content)
        for result in (run("snapshot", "verify", file), restore(file, tmp_path / "g1", "--group", "g1")):
            assert (result.exit_code, result.output.startswith(f"Error: {file}")) == (1, True)
        assert restored_keys(file, tmp_path / f"{number}") == [KEY]


def test_each_group_is_restored_in_a_drill(file: Path) -> None:
    found = verified(file, "--restore")
    assert [group["restored"]["compared_keys"] for group in found["groups"]] == [1, 1]


# -- restore -----------------------------------------------------------------------------------------------


def test_the_group_that_was_asked_is_restored_by_default(file: Path, tmp_path: Path) -> None:
    assert restored_keys(file, tmp_path / "default") == [KEY]
    assert restored_keys(file, tmp_path / "g1", "--group", "g1") == [STAYS]
    result = restore(file, tmp_path / "g3", "--group", "g3")
    assert (result.exit_code, result.output) == (1, f"Error: {file} has no group g3. Its groups are g2, g1\n")
    assert not (tmp_path / "g3").exists()


def test_restore_and_recover_say_how_to_confirm(file: Path, tmp_path: Path) -> None:
    restored = restore(file, tmp_path / "old", cluster="n1=127.0.0.1:9001")
    started(tmp_path / "old")
    new = ("--new-data-dir", tmp_path / "new", "--id", "n1", "--cluster", "n1=127.0.0.1:9001")
    recovered = run("recover", "--data-dir", tmp_path / "old", *new, "--force-new-cluster")
    for result in (restored, recovered):
        assert "to replace the old group g2: raftkv shards confirm --replace\n" in result.output
        assert "Add --group NAME=URLS for each other group" in result.output


def test_the_snapshot_of_one_group_says_so(groups: Groups, tmp_path: Path) -> None:
    path = tmp_path / "g2.snap"
    path.write_bytes(snapshot_of(groups.other))
    for result in (run("snapshot", "verify", path), restore(path, tmp_path / "g2", "--group", "g2")):
        assert (result.exit_code, "only group g2 of a sharded store" in result.output) == (0, True)
    result = restore(path, tmp_path / "g1", "--group", "g1")
    assert (result.exit_code, "it contains only group g2" in result.output) == (1, True)
