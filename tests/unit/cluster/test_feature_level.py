"""Tests for feature level gating during an upgrade. ``increment`` stands in for a new operation."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftkv.server.housekeeping import build_version_report
from raftkv.state_machine.commands.operations import Increment
from tests.support.state_machine.next_release import NEXT_LEVEL, next_release
from tools.harness.cluster import launch_cluster

NEW = [{"increment": {"key": "count"}}]


@pytest.mark.slow
async def test_write_routes_reject_new_operation_until_all_members_support_it(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        await cluster.request("POST", leader, "/v1/queues/q/jobs", json={"value": "v"})
        job = (await cluster.request("POST", leader, "/v1/queues/q/take", json={"ttl": "1h"})).body["job"]
        requests: list[tuple[str, dict[str, Any]]] = [
            ("/v1/txn", {"json": {"then": NEW}}),
            ("/v1/txn", {"json": {"then": [{"txn": {"then": NEW}}]}, "headers": {"Idempotency-Key": "a"}}),
            ("/v1/batch", {"json": {"ops": NEW}}),
            ("/v1/queues/q/jobs", {"json": {"value": "v", "then": NEW}}),
            ("/v1/queues/q/ack", {"json": {"receipt": job["receipt"], "then": NEW}}),
        ]

        async def has_new_level() -> bool:
            return bool((await cluster.require_status(leader))["level"] == NEXT_LEVEL)

        old_report = build_version_report()
        with next_release(Increment):
            with patch("raftkv.server.service.build_version_report", return_value=old_report):
                for node in cluster.nodes:
                    for path, options in requests:
                        reply = await cluster.request("POST", node, path, **options)
                        assert b"upgrade_unfinished" in reply.raw, (path, reply)
                        assert b"not_applied" in reply.raw, (path, reply)
                    assert (await cluster.put(node, "old", "v")).status in (200, 201)
                assert (await cluster.get(leader, "count")).status == 404

            await cluster.until(has_new_level, "the feature level rises")
            for path, options in requests:
                await cluster.request("POST", leader, path, **options)
            assert (await cluster.get(leader, "count")).raw == b"%d" % len(requests)
            for node in cluster.nodes:
                await cluster.until_caught_up(node)
