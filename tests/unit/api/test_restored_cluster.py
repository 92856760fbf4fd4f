"""Tests for how a cluster restored from a backup handles revisions of the original cluster."""

import pytest

from raftkv.state_machine.engine.restore import convert_for_new_cluster
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

BUMP = 1_000
LOST_REVISION = 5  # after the backup, in the old cluster
START_REVISION = 2 + BUMP


@pytest.fixture(autouse=True)
def _restored(node: RestNode, loop: MemoryLoop, client: Connection) -> None:
    """The backup ends at revision 2."""
    for value in (b"older", b"old"):
        assert client.request("PUT", "/v1/kv/a", body=value).status in (200, 201)

    async def restore() -> None:
        machine = node.service.machine
        restoring = machine.create_restorer()
        for chunk in list(convert_for_new_cluster(machine.export(), machine.store.revision + BUMP)):
            restoring.feed(chunk)
        restoring.finish()
        node.service.hub.poll_changes()

    loop.run(restore())


@pytest.mark.parametrize(
    ("target", "headers", "oldest"),
    [
        (f"/v1/watch?key=a&from={LOST_REVISION + 1}", (), START_REVISION + 1),
        (f"/v1/watch?prefix=&from={START_REVISION}", (), START_REVISION + 1),
        ("/v1/watch?key=a", (("Last-Event-ID", str(LOST_REVISION)),), START_REVISION + 1),
        ("/v1/watch?key=a", (("Last-Event-ID", f"{LOST_REVISION}.1"),), START_REVISION + 1),
        (f"/v1/watch?key=a&min_revision={LOST_REVISION}", (), START_REVISION),
        (f"/v1/kv/a?wait=30s&since={LOST_REVISION}", (), START_REVISION),
        (f"/v1/kv/a?min_revision={LOST_REVISION}", (), START_REVISION),
        (f"/v1/kv/a?min_revision={LOST_REVISION}&consistency=stale", (), START_REVISION),
        (f"/v1/kv?min_revision={LOST_REVISION}", (), START_REVISION),
        (f"/v1/kv/a?revision={LOST_REVISION}", (), START_REVISION),
        (f"/v1/kv?prefix=&revision={LOST_REVISION}", (), START_REVISION),
    ],
)
def test_read_or_watch_at_revision_lost_in_restore_returns_410(
    client: Connection, target: str, headers: tuple[tuple[str, str], ...], oldest: int
) -> None:
    reply = client.request("GET", target, headers)
    assert (reply.status, reply.json["code"], reply.json["oldest"]) == (410, "compacted", oldest)
    assert "restored" in reply.json["detail"]
    assert f"revision {oldest}" in reply.json["detail"]


def test_if_match_accepts_restored_revision_and_rejects_revision_lost_in_restore(client: Connection) -> None:
    rejected = client.request("PUT", "/v1/kv/a", [("If-Match", f'"{LOST_REVISION}"')], b"x")
    assert rejected.status == 412
    assert client.request("PUT", "/v1/kv/a", [("If-Match", '"2"')], b"x").status == 200


def test_restored_cluster_serves_reads_and_writes_from_bumped_revision(client: Connection) -> None:
    for query in (f"revision={START_REVISION}", f"min_revision={START_REVISION}", "min_revision=0"):
        reply = client.request("GET", f"/v1/kv/a?{query}")
        assert (reply.status, reply.body) == (200, b"old")
    assert client.request("GET", f"/v1/kv/a?wait=1ms&since={START_REVISION}").status == 304
    assert client.request("PUT", "/v1/kv/a", body=b"new").json["revision"] == START_REVISION + 1
    assert client.request("GET", f"/v1/kv/a?wait=30s&since={START_REVISION}").body == b"new"
