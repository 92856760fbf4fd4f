"""Tests for complete nodes with TLS: certificate checks at startup, rotation under load, and joining."""

import asyncio
import shutil
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftkv import AsyncClient, Node, node_config
from raftkv.cli.admin.certificates import CertificateAuthority
from raftkv.errors import FatalNodeError
from raftkv.launcher import reserve_ports
from tests.support.logs import capture_logs
from tools.harness.certificates import HOST, ca
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S, until

CLIENTS = 2
LOADED = "Loaded the new certificates"
REJECTED = "Rejected a connection: TLS failed"


@pytest.mark.deep
async def test_cluster_rotates_certificates_under_load_without_tls_failures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.base.secret_files._POLL_INTERVAL_S", 0.02)
    authority = CertificateAuthority(tmp_path / "tls")
    files = authority.issue_node_cert([HOST])
    tls = {"tls_cert": files.certificate, "tls_key": files.key, "tls_ca": files.ca}
    written = 0
    is_over = asyncio.Event()

    async def write(node: Node, name: int) -> None:
        """Each write needs a new connection."""
        nonlocal written
        while not is_over.is_set():
            async with node.client(learn=False, timeout=DEADLINE_S) as client:
                await client.put(f"{name}/{written}", "v")
            written += 1

    async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as stack:
        members = make_configs(tmp_path, 3, **tls)
        nodes = [await stack.enter_async_context(Node(config)) for config in members]
        assert all(node.url.startswith("https://") for node in nodes)
        async with AsyncClient([node.url for node in nodes], ca=files.ca, timeout=DEADLINE_S) as client:
            await client.ready(timeout=DEADLINE_S)
            writers = [asyncio.create_task(write(nodes[i % 3], i)) for i in range(CLIENTS)]
            with capture_logs() as lines:
                for round_ in range(1, 4):
                    new = authority.issue_node_cert(["new", HOST])
                    shutil.copy(new.certificate, files.certificate)
                    shutil.copy(new.key, files.key)
                    before = written
                    await until(lambda: written >= before + 10 and _count(lines, LOADED) >= 3 * round_)  # noqa: B023
            assert not _count(lines, REJECTED)
            ports = reserve_ports(2)
            joining = node_config(
                "n4",
                tmp_path / "n4",
                listen=f"{HOST}:{ports[0]}",
                peer_listen=f"{HOST}:{ports[1]}",
                cluster="",
                join=(nodes[0].url,),
                **tls,
            )
            async with Node(joining) as fourth:
                await client.add_member("n4", f"{HOST}:{ports[1]}")
                async with fourth.client(learn=False, timeout=DEADLINE_S) as fourth_client:
                    await fourth_client.ready(timeout=DEADLINE_S)
                    assert await fourth_client.get("0/0") is not None
            is_over.set()
            await asyncio.gather(*writers)


def _count(lines: Sequence[Mapping[str, object]], event: str) -> int:
    return sum(line["event"] == event for line in lines)


async def test_startup_fails_with_user_certificate_as_node_certificate(tmp_path: Path) -> None:
    user = ca().issue_user_cert("bob")
    (config,) = make_configs(tmp_path, 1, tls_cert=user.certificate, tls_key=user.key, tls_ca=user.ca)
    with pytest.raises(FatalNodeError, match=r"tls\.crt can't be used") as error:
        await Node(config).start()
    assert error.value.exit_code == 78
