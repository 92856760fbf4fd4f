"""Tests for client TLS: node and client certificates, and the errors for misconfigurations."""

import pickle
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

import raftkv
from raftkv.base.certificate_names import get_common_name
from raftkv.cli import main
from raftkv.client.http.tls import describe_tls_error
from raftkv.client.http.transport import BadEndpoint
from raftkv.client.http.transports.urllib3_transport import Urllib3Transport
from raftkv.client.requests import Request
from tests.support.api.node import RestNode
from tests.support.loop_thread import LoopThread
from tools.harness.certificates import ca, certificates, node_files, user_files
from tools.harness.waiting import DEADLINE_S

CLUSTER_CA = str(node_files().ca)


@pytest.fixture(scope="module")
def loop_thread() -> Iterator[LoopThread]:
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture
def node(loop_thread: LoopThread, monkeypatch: pytest.MonkeyPatch) -> Iterator[RestNode]:
    monkeypatch.setattr(RestNode, "certificates", certificates())
    node = RestNode(loop_thread)
    yield node
    node.close()


@pytest.fixture
def plain(loop_thread: LoopThread) -> Iterator[RestNode]:
    """A node without TLS."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RestNode, "certificates", None)
        node = RestNode(loop_thread)
    yield node
    node.close()


def url(node: RestNode, scheme: str = "https") -> str:
    return f"{scheme}://127.0.0.1:{node.port}"


def get_connected_users(node: RestNode) -> list[str]:
    """Return the certificate common names of the connected clients."""
    assert node._server is not None
    transports = node._server.connections._transports.values()
    return [get_common_name(transport.get_extra_info("peercert")) for transport in transports]


def test_client_and_pickled_copy_connect_with_only_ca_file(node: RestNode) -> None:
    with raftkv.Client(url(node), ca=CLUSTER_CA, timeout=DEADLINE_S, learn=False) as client:
        client.put("a", b"v" * 3000)
        item = client.get("a")
        assert item is not None
        assert item.value == b"v" * 3000
        assert set(get_connected_users(node)) == {""}
        with pickle.loads(pickle.dumps(client)) as copy:
            assert copy.get("a") == item


def test_client_presents_certificate_from_environment(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = user_files()
    for name, path in (("CA", alice.ca), ("CERT", alice.certificate), ("CERT_KEY", alice.key)):
        monkeypatch.setenv(f"RAFTKV_{name}", str(path))
    with raftkv.Client(url(node), timeout=DEADLINE_S, learn=False) as client:
        client.put("a", "1")
        assert get_connected_users(node) == ["alice"]


def test_tls_misconfiguration_is_explained_and_write_is_not_applied(
    node: RestNode, plain: RestNode, tmp_path: Path
) -> None:
    other = ca("another").issue_user_cert("mallory")
    alice = user_files()
    cases = [
        (url(node), {"ca": other.ca}, "the node's certificate is rejected: self-signed certificate"),
        (url(node), {"ca": ""}, "the node's certificate is rejected: self-signed certificate"),
        (url(node, "http"), {}, "this port expects TLS: use https://"),
        (url(plain), {"ca": CLUSTER_CA}, "this node doesn't use TLS: write http://"),
        (url(node), {"ca": tmp_path / "no"}, "can't use the TLS files .*no: No such file"),
        (
            url(node),
            {"ca": CLUSTER_CA, "cert": other.certificate, "key": other.key},
            "the node rejects this client's certificate: .*unknown ca",
        ),
        (
            url(node).replace("127.0.0.1", "127.0.0.2"),
            {"ca": CLUSTER_CA},
            "IP address mismatch|connection refused",
        ),
        (
            url(node),
            {"ca": CLUSTER_CA, "cert": alice.certificate, "key": other.key},
            "doesn't match the certificate",
        ),
        (url(node), {"ca": CLUSTER_CA, "cert": alice.certificate}, "Give the key with --cert-key"),
        (url(node), {"ca": alice.key}, "the CA's file has no certificate"),
    ]
    for endpoint, options, message in cases:
        with raftkv.Client(endpoint, timeout=DEADLINE_S, learn=False, **options) as client:  # type: ignore[arg-type]
            with pytest.raises(raftkv.RaftkvError, match=message) as error:
                client.put("a", "1")
            assert error.value.outcome == "not_applied"
    assert node.store.revision == plain.store.revision == 0
    with pytest.raises(ValueError, match="give both"):
        raftkv.Client(url(node), key="alice.key")


def test_error_message_lists_untrusted_certificate_before_unreachable_endpoint(node: RestNode) -> None:
    dead = "https://127.0.0.1:1"
    other = str(ca("another").path)
    with (
        raftkv.Client([dead, url(node)], ca=other, timeout=DEADLINE_S) as client,
        pytest.raises(raftkv.Unreachable) as caught,
    ):
        client.get("a")
    assert caught.value.detail.startswith(f"{url(node)}: the node's certificate is rejected: ")
    assert "set RAFTKV_CA" in caught.value.detail
    assert caught.value.detail.endswith(f"ca= in Python. No response from {dead} (connection refused)")

    options = ["--endpoints", f"{dead},{url(node)}", "--ca", other, "--timeout", f"{DEADLINE_S:g}s"]
    status = CliRunner().invoke(main, ["status", *options])
    assert status.exit_code == 4
    assert status.stderr.startswith(f"Error: {url(node)}: the node's certificate is rejected: ")


async def test_rejected_client_certificate_raises_bad_endpoint(node: RestNode) -> None:
    """Otherwise the request would be retried until the timeout."""
    other = ca("another").issue_user_cert("mallory")
    async with raftkv.AsyncClient(url(node), ca=CLUSTER_CA, cert=other.certificate, key=other.key) as client:
        with pytest.raises(BadEndpoint, match="rejects this client's certificate"):
            await client._executor.sender.send_http_request(Request("GET", "/livez"), url(node), DEADLINE_S)


def test_error_for_peer_port_says_that_port_is_for_other_nodes(
    loop_thread: LoopThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer port requires a client certificate."""
    contexts = certificates()
    contexts.current = replace(contexts.current, client_port=contexts.current.peer_port)
    monkeypatch.setattr(RestNode, "certificates", contexts)
    with (
        closing(RestNode(loop_thread)) as node,
        raftkv.Client(url(node), ca=CLUSTER_CA, timeout=DEADLINE_S) as client,
        pytest.raises(raftkv.Unreachable, match="this port is for other nodes"),
    ):
        client.put("a", "1")


def test_expired_certificate_error_mentions_local_clock() -> None:
    error = ssl.SSLCertVerificationError()
    error.verify_code = 10
    error.verify_message = "certificate has expired"
    assert describe_tls_error(error).endswith("this machine's clock")


def test_replaced_ca_file_is_used_for_next_connection(node: RestNode, tmp_path: Path) -> None:
    ca_path = tmp_path / "ca.crt"
    shutil.copy(ca("another").path, ca_path)
    with raftkv.Client(url(node), ca=ca_path, learn=False, timeout=1) as client:
        with pytest.raises(raftkv.Unreachable):
            client.put("a", "1")
        shutil.copy(CLUSTER_CA, ca_path)
        client.put("a", "1", timeout=DEADLINE_S)


def test_connections_of_replaced_ca_file_are_closed_without_garbage_collection(
    node: RestNode, tmp_path: Path
) -> None:
    ca_path = tmp_path / "ca.crt"
    shutil.copy(CLUSTER_CA, ca_path)
    with raftkv.Client(url(node), ca=ca_path, learn=False, websocket=False, timeout=DEADLINE_S) as client:
        client.put("a", "1")
        transport = client._executor.sender.websockets._transport
        assert isinstance(transport, Urllib3Transport)
        # Keep the pools alive, as the traceback of a failed request would.
        old_connectors = list(transport._connectors.values())
        (old_socket,) = [sock for sock in transport._socket_registry.raw_sockets if sock.fileno() >= 0]

        ca_path.write_text(ca_path.read_text() + ca("another").path.read_text())
        client.put("a", "2")
        assert old_connectors != list(transport._connectors.values())
        assert old_socket.fileno() == -1


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_tls_calls_succeed_under_gevent_and_close_frees_file_descriptors(node: RestNode) -> None:
    program = """if True:
        from gevent import monkey; monkey.patch_all()
        import gevent, os, sys, time, raftkv

        time.sleep(0.001)
        files = len(os.listdir("/proc/self/fd"))
        client = raftkv.Client(sys.argv[1], ca=sys.argv[2], timeout=600, learn=False)
        for _ in range(2):
            with client:
                gevent.joinall([gevent.spawn(client.page, prefix="k") for _ in range(10)], raise_error=True)
            while len(os.listdir("/proc/self/fd")) > files:
                time.sleep(0.01)
        """
    command = [sys.executable, "-c", program, url(node), str(CLUSTER_CA)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (result.returncode, result.stderr) == (0, "")
