"""Tests for ETags and revisions that a client has from another cluster, such as one that was wiped."""

from contextlib import closing

import pytest

from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.api.client import Connection, Headers
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.lagging import LaggingService
from tests.support.api.node import OWNER, RestNode
from tests.support.api.watch_stream import RawWatchStream
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_put

PATH = f"/v1/kv/{KEY}"


def get_watch_status(node: RestNode, query: str, last_event_id: str, headers: Headers = ()) -> int:
    with closing(
        RawWatchStream(node, f"?key={KEY}{query}", [("Last-Event-ID", last_event_id), *headers])
    ) as stream:
        return stream.status


@pytest.mark.parametrize("form", ['"{}"', 'W/"{}"', '"{}-gzip"'])
def test_etag_matches_only_in_its_own_cluster(loop: MemoryLoop, client: Connection, form: str) -> None:
    with closing(RestNode(loop, cluster_id="f" * 16)) as wiped, Connection(wiped) as former_client:
        former = form.format(former_client.request("PUT", PATH, body=b"old").headers["etag"].strip('"'))
    current = form.format(client.request("PUT", PATH, body=b"new").headers["etag"].strip('"'))
    assert client.request("GET", PATH, [("If-None-Match", former)]).body == b"new"
    assert client.request("GET", PATH, [("If-None-Match", f"{former}, {current}")]).status == 304
    for method in ("GET", "PUT", "DELETE"):
        assert client.request(method, PATH, [("If-Match", former)]).status == 412
    assert client.request("PUT", PATH, [("If-Match", current)]).status == 200
    assert client.request("PUT", PATH, [("If-Match", form.format(2))]).status == 200


def test_etag_stays_valid_through_sharding_and_a_move_on_every_node(loop: MemoryLoop) -> None:
    with closing(GroupPair(loop, is_joined=False)) as groups:
        etag = groups.request(groups.home, "PUT", PATH, b"v").headers["etag"]
        groups.request(groups.home, "POST", "/v1/groups", {"name": "g2", "urls": [groups.other.url]})
        groups.settle()
        for group in ("g2", "g1"):
            groups.move(group)
            for node in (groups.home, groups.other):
                with Connection(node) as client:
                    reply = client.request("GET", PATH, [("If-None-Match", etag)])
                    assert (reply.status, reply.headers["etag"]) == (304, etag)


@pytest.mark.parametrize(
    ("query", "last_event_id", "status"),
    [
        ("", "1", 200),
        ("", "2", 410),
        ("", "2.1", 410),
        ("&from=1", "2", 410),
        ("&consistency=lease", "2", 410),
        # The node may just be behind.
        ("&consistency=stale", "2", 200),
        # An EventSource reconnects before the revision that it waits for.
        ("&from=9", "8", 200),
        ("&from=9", "9", 410),
    ],
)
def test_event_id_beyond_the_clusters_revision_gets_410(
    node: RestNode, client: Connection, query: str, last_event_id: str, status: int
) -> None:
    client.request("PUT", PATH, body=b"v")
    assert get_watch_status(node, query, last_event_id) == status


def test_user_of_a_secured_cluster_gets_410_too(loop: MemoryLoop) -> None:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        assert get_watch_status(node, "", "99", bearer(ROOT_TOKEN)) == 410


def test_client_that_names_the_cluster_can_resume_a_watch_from_a_future_revision(node: RestNode) -> None:
    """The Python clients, also of 0.8.0, send only ``Last-Event-ID`` when they reconnect."""
    assert get_watch_status(node, "", "8", [("Raftkv-Cluster", OWNER.cluster_id)]) == 200


def test_lagging_node_catches_up_before_it_judges_a_revision(node: RestNode) -> None:
    node.restart(service := LaggingService(missed=[encode_put(KEY.encode(), b"1")]))
    assert get_watch_status(node, "", "1") == 200
    service.missed.append(encode_put(KEY.encode(), b"2"))
    with Connection(node) as client:
        assert client.request("GET", f"{PATH}?wait=1s&since=2").status == 304


def test_long_poll_since_a_revision_beyond_the_clusters_returns_the_key_at_once(client: Connection) -> None:
    assert client.request("GET", f"{PATH}?wait=50s&since=9").status == 404
    client.request("PUT", PATH, body=b"v")
    assert client.request("GET", f"{PATH}?wait=50s&since=2").body == b"v"
    assert client.request("GET", f"{PATH}?wait=1s&since=2&consistency=stale").status == 304


def test_sharded_store_judges_revisions_only_for_shards_that_never_moved(groups: GroupPair) -> None:
    groups.request(groups.home, "PUT", PATH, b"v")
    for node in (groups.home, groups.other):
        assert get_watch_status(node, "", "99999") == 410
        assert get_watch_status(node, "", "99999", [("Raftkv-Cluster", node.service.cluster_id)]) == 200
        assert groups.request(node, "GET", f"{PATH}?wait=1s&since=99999").status == 200
    groups.move("g2")
    for node in (groups.home, groups.other):
        assert get_watch_status(node, "", "99999") == 200
        assert groups.request(node, "GET", f"{PATH}?wait=1s&since=99999").status == 304
