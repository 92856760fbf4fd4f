"""Tests for the REST API's keys, ranges and transactions, sent round-robin to a real cluster's nodes."""

import asyncio
from io import BytesIO
from pathlib import Path
from typing import Any

from tools.harness.cluster import ProcessCluster, launch_cluster

QUOTA_BYTES = 100_000


class Api:
    """Sends each request to the next node."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self._requests = 0

    async def __call__(
        self, method: str, path: str, status: int, *, headers: dict[str, str] | None = None, **body: Any
    ) -> Any:
        """Check the status. Return the JSON document, or the body."""
        self._requests += 1
        node = self._cluster.nodes[self._requests % len(self._cluster.nodes)]
        async with self._cluster.session.request(
            method, node.url + path, headers=headers, **body
        ) as response:
            raw = await response.read()
            assert response.status == status, (method, path, raw)
            return await response.json(content_type=None) if "json" in response.content_type else raw


async def test_key_range_and_txn_requests_get_documented_responses_across_nodes(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=["--quota-bytes", str(QUOTA_BYTES)]) as cluster:
        api = Api(cluster)
        await check_keys_and_conditions(api)
        await check_ranges_and_old_revisions(api)
        await check_transactions_and_batches(api)
        await check_idempotency_keys(api)
        await check_ttls(api)
        await check_quota(api)


async def check_keys_and_conditions(api: Api) -> None:
    created = await api("PUT", "/v1/kv/config/a", 201, data=b"1", headers={"Content-Type": "text/plain"})
    revision = created["revision"]
    assert created == {"key": "config/a", "revision": revision, "version": 1, "created": True}
    assert (await api("PUT", "/v1/kv/config/a", 200, data=b"2"))["version"] == 2
    assert await api("GET", "/v1/kv/config/a", 200) == b"2"
    assert await api("GET", f"/v1/kv/config/a?revision={revision}", 200) == b"1"
    assert await api("GET", "/v1/kv/config/a?format=json", 200) == {
        "key": "config/a",
        "value": "2",
        "create_revision": revision,
        "mod_revision": revision + 1,
        "version": 2,
        "lease": None,
        "content_type": "application/octet-stream",  # aiohttp's default for bytes
    }
    await api("GET", "/v1/kv/config/a", 304, headers={"If-None-Match": f'"{revision + 1}"'})
    await api("PUT", "/v1/kv/config/a", 412, data=b"3", headers={"If-Match": f'"{revision}"'})
    await api("PUT", "/v1/kv/config/a?if_absent=true", 412, data=b"3")
    await api("PUT", f"/v1/kv/config/a?if_revision={revision + 1}", 200, data=b"3")
    assert (await api("DELETE", "/v1/kv/config/a", 200))["deleted"] == 1
    assert (await api("DELETE", "/v1/kv/config/a", 200))["deleted"] == 0
    await api("GET", "/v1/kv/config/a", 404)
    await api("GET", "/v1/kv/config/a?revison=1", 400)


async def check_ranges_and_old_revisions(api: Api) -> None:
    for key in ("r/a", "r/b/1", "r/b/2", "r/c"):
        await api("PUT", f"/v1/kv/{key}", 201, data=b"v")
    page = await api("GET", "/v1/kv?prefix=r/&delimiter=/&count=true", 200)
    assert ([item["key"] for item in page["items"]], page["prefixes"]) == (["r/a", "r/c"], ["r/b/"])
    assert page["count"] == 4
    first = await api("GET", "/v1/kv?prefix=r/&limit=2&keys_only=true", 200)
    await api("PUT", "/v1/kv/r/b/3", 201, data=b"v")
    rest = await api("GET", f"/v1/kv?prefix=r/&keys_only=true&cursor={first['cursor']}", 200)
    assert [item["key"] for item in first["items"] + rest["items"]] == ["r/a", "r/b/1", "r/b/2", "r/c"]
    assert rest["revision"] == first["revision"]
    await api("DELETE", "/v1/kv", 400)
    deleted = await api("DELETE", "/v1/kv?start=r/b/&end=r/b0", 200)
    assert deleted == {"deleted": 3, "revision": first["revision"] + 2}
    before = await api("GET", f"/v1/kv?prefix=r/&revision={first['revision']}&count=true&limit=0", 200)
    assert before["count"] == 4
    compaction = await api("POST", "/v1/compact", 200, json={"revision": deleted["revision"]})
    assert compaction == {"compacted": deleted["revision"], "revision": deleted["revision"]}
    gone = await api("GET", f"/v1/kv/r/a?revision={first['revision']}", 410)
    assert (gone["code"], gone["oldest"]) == ("compacted", deleted["revision"])


async def check_transactions_and_batches(api: Api) -> None:
    move = {
        "if": [{"key": "from", "target": "value", "op": "==", "value": "5"}],
        "then": [{"increment": {"key": "from", "by": -5}}, {"increment": {"key": "to", "by": 5}}],
        "else": [{"get": {"key": "from"}}],
    }
    await api("PUT", "/v1/kv/from", 201, data=b"5")
    succeeded = await api("POST", "/v1/txn", 200, json=move)
    assert succeeded["succeeded"]
    assert [result["increment"]["value"] for result in succeeded["results"]] == [0, 5]
    failed = await api("POST", "/v1/txn", 200, json=move)
    assert not failed["succeeded"]
    assert failed["results"][0]["get"]["item"]["value"] == "0"
    assert failed["revision"] == succeeded["revision"]
    operations = [{"put": {"key": f"batch/{n}", "value": str(n)}} for n in range(100)]
    batch = await api("POST", "/v1/batch", 200, json={"ops": [*operations, {"delete": {"prefix": "batch/"}}]})
    assert batch["results"][-1] == {"delete": {"deleted": 100}}
    await api("POST", "/v1/batch", 413, json={"ops": [{"get": {"key": "k"}}] * 10_001})
    await api("POST", "/v1/txn", 413, json={"then": [{"get": {"key": "k"}}] * 1_001})


async def check_idempotency_keys(api: Api) -> None:
    """Check that a request that is sent to all nodes concurrently is applied once."""
    headers = {"Idempotency-Key": "7b0c-once"}
    txn = {"then": [{"increment": {"key": "once"}}]}
    requests = [api("POST", "/v1/txn", 200, json=txn, headers=headers) for _ in range(6)]
    assert {response["results"][0]["increment"]["value"] for response in await asyncio.gather(*requests)} == {
        1
    }
    reused = await api("DELETE", "/v1/kv/once", 422, headers=headers)
    assert (reused["code"], reused["outcome"]) == ("token_reused", "not_applied")


async def check_ttls(api: Api) -> None:
    put = await api("PUT", "/v1/kv/session?ttl=300ms", 201, data=b"v")
    assert put["lease"] > 0
    await api("GET", f"/v1/kv/session?wait=30s&since={put['revision']}", 404)
    await api("PUT", "/v1/kv/session?lease=999999", 404, data=b"v")


async def check_quota(api: Api) -> None:
    await api("PUT", "/v1/kv/big", 201, data=b"v" * (QUOTA_BYTES * 9 // 10))
    for _ in range(3):  # a node counts only data that it has applied
        await api("GET", "/v1/kv/big", 200)
    rejection = await api("PUT", "/v1/kv/more", 507, data=b"v" * (QUOTA_BYTES // 10))
    assert rejection["code"] == "quota_exceeded"
    await api("DELETE", "/v1/kv/big", 200)
    await api("PUT", "/v1/kv/more", 201, data=b"v" * (QUOTA_BYTES // 10))


async def test_work_budget_of_receiving_node_decides_whether_write_is_rejected(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        strict, usual, large = cluster.nodes
        for node, options in (
            (strict, ["--work-budget", "8000"]),
            (large, ["--work-budget", "8000", "--max-value-bytes", str(9 << 20)]),
        ):
            await node.terminate()
            node.options = options
            node.start()
            await cluster.until_caught_up(node)
        txn = {"then": [{"put": {"key": f"k{number}", "value": "v"}} for number in range(500)]}
        assert (await cluster.request("POST", strict, "/v1/txn", json=txn)).status == 413
        assert (await cluster.request("POST", usual, "/v1/txn", json=txn)).status == 200
        assert len(await cluster.items(strict, "k")) == 500
        put = await cluster.request("PUT", large, "/v1/kv/large?ttl=1h", data=BytesIO(bytes(9 << 20)))
        assert put.status == 201
