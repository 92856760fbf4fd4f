"""Tests for startup errors: a node must exit with the right code and one clear message."""

import socket
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from tools.harness.cluster import ERROR_PREFIX, HarnessNode, launch_cluster
from tools.harness.forked import ForkedNode
from tools.harness.waiting import until

USAGE = 2
UNUSABLE = 73
CONFIG = 78


async def run_invalid(*arguments: str) -> tuple[int, str]:
    """Run ``raftkv serve`` until it exits. Return its exit code and its message."""
    with NamedTemporaryFile("r") as log:
        process = ForkedNode(arguments, Path(log.name))
        try:
            exit_code = await until(process.poll, "the end of the node")
        finally:
            process.kill()
        lines = [line for line in log.read().splitlines() if line and not line.startswith("{")]
    if exit_code == USAGE:
        lines = lines[-1:]  # the usage text is above
    assert len(lines) == 1, lines
    assert lines[0].startswith(ERROR_PREFIX)
    return exit_code, lines[0]


def options(node: HarnessNode, **changed: str) -> list[str]:
    """The node's options, with some replaced. "" removes an option."""
    given = dict(zip(node.arguments[::2], node.arguments[1::2], strict=True))
    given |= {f"--{name.replace('_', '-')}": value for name, value in changed.items()}
    return [part for name, value in given.items() if value for part in (name, value)]


@pytest.mark.parametrize(
    ("changed", "code", "message"),
    [
        ({"id": ""}, USAGE, "--id"),
        ({"cluster": ""}, USAGE, "--cluster"),
        ({"id": "n9"}, CONFIG, "not --id n9"),
        ({"cluster": "n1"}, CONFIG, "ID=HOST:PORT"),
        ({"cluster": "n1=127.0.0.1"}, CONFIG, "HOST:PORT"),
        ({"cluster": "n1=127.0.0.1:9001,n1=127.0.0.1:9002"}, CONFIG, "twice"),
        ({"listen": "8001"}, CONFIG, "--listen"),
        ({"advertise": "here"}, CONFIG, "--advertise"),
        ({"heartbeat": "0"}, CONFIG, "heartbeat"),
    ],
    ids=lambda value: ",".join(f"{k}={v}" for k, v in value.items()) if isinstance(value, dict) else None,
)
async def test_invalid_option_exits_with_error_and_creates_no_data_directory(
    tmp_path: Path, changed: dict[str, str], code: int, message: str
) -> None:
    (node,) = HarnessNode.plan_cluster(tmp_path, 1)
    exit_code, line = await run_invalid(*options(node, **changed))
    assert (exit_code, message in line) == (code, True), line
    assert not node.data_dir.exists(), "an invalid start must not create files"


async def test_data_directory_in_use_or_owned_by_other_node_is_rejected_and_left_intact(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        n1, n2, _ = cluster.nodes
        assert (await cluster.put(n1, "key", "value")).status == 201
        exit_code, line = await run_invalid(*n1.arguments)
        assert exit_code == UNUSABLE
        assert str(n1.pid) in line
        await n2.terminate()
        before = contents(n2.data_dir)
        port = HarnessNode.plan_cluster(tmp_path, 1)[0].port
        arguments = options(n1, data_dir=str(n2.data_dir), listen=f"127.0.0.1:{port}")
        exit_code, line = await run_invalid(*arguments)
        assert exit_code == CONFIG
        assert str(n2.data_dir) in line
        assert contents(n2.data_dir) == before
        n2.start()
        await cluster.until_caught_up(n2)
        for node in cluster.nodes:
            assert (await cluster.get(node, "key")).raw == b"value"


async def test_data_directory_at_or_below_regular_file_fails_startup(tmp_path: Path) -> None:
    (node,) = HarnessNode.plan_cluster(tmp_path, 1)
    file = tmp_path / "file"
    file.write_text("not a directory")
    for path in (file, file / "below"):
        exit_code, line = await run_invalid(*options(node, data_dir=str(path)))
        assert exit_code == UNUSABLE
        assert str(file) in line


async def test_port_in_use_fails_startup_and_error_names_address(tmp_path: Path) -> None:
    (node,) = HarnessNode.plan_cluster(tmp_path, 1)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        for name in ("listen", "peer_listen"):
            exit_code, line = await run_invalid(*options(node, **{name: address}))
            assert exit_code == UNUSABLE
            assert address in line


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "LOCK"}
