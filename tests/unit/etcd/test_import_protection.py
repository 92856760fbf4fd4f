"""``raftkv import`` says when the copy is less protected than its source."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv import Node
from raftkv.cli import main
from raftkv.etcd.importing.protection import Protection, lost_protection
from tests.support.certificates import node_files, user_files
from tests.support.scale import spread_rows
from tests.support.server.embedded import requiring
from tests.support.waiting import DEADLINE_S

OPEN = Protection(requires_credentials=False, requires_certificates=False, encrypts=False)


@pytest.mark.parametrize(
    ("etcd", "copy", "advice"),
    [
        (OPEN, OPEN, []),
        (Protection(False, False, True), OPEN, ["--tls-cert"]),
        (Protection(True, True, True), Protection(True, False, True), ["--client-cert-auth"]),
        (Protection(False, True, True), OPEN, ["--tls-cert", "--client-cert-auth"]),
        (Protection(False), OPEN, ["--client-cert-auth"]),  # snapshots
        (Protection(True), OPEN, []),
        (Protection(False), Protection(False, True, True), []),
    ],
)
def test_what_is_lost(etcd: Protection, copy: Protection, advice: list[str]) -> None:
    assert [each.split()[-1] for each in lost_protection(etcd, copy)] == advice


@pytest.mark.parametrize(
    ("source_requires", "all_require", "warns"),
    spread_rows([(True, False, True), (True, True, False), (False, False, False)], 3),
)
async def test_one_node_that_requires_no_certificate_is_enough(
    tmp_path: Path, source_requires: bool, all_require: bool, warns: bool
) -> None:
    """The source is a raftkv, whose API is etcd's."""
    source = replace(*requiring(tmp_path / "source"), client_cert_auth=source_requires)
    first, second = requiring(tmp_path / "copy", 2)
    _, cert, key = user_files()
    files = {"ca": node_files().ca, "cert": cert}
    options = [f"--{prefix}{name}={path}" for prefix in ("", "etcd-") for name, path in files.items()]
    async with AsyncExitStack() as stack:
        configs = (source, first, replace(second, client_cert_auth=all_require))
        nodes = [await stack.enter_async_context(Node(each)) for each in configs]
        for node in nodes:
            async with node.client() as client:
                await client.ready(timeout=DEADLINE_S)
        command = [
            "import",
            "etcd",
            nodes[0].url,
            f"--endpoints={nodes[1].url}",
            "--no-follow",
            "--output=json",
        ]
        result = await asyncio.to_thread(
            CliRunner().invoke, main, [*command, *options, f"--cert-key={key}", f"--etcd-key={key}"]
        )
    assert result.exit_code == 0, result.output
    assert ("etcd requires client certificates" in result.stderr) is warns
    assert len(json.loads(result.stdout)["warnings"]) == warns
