"""Tests for TLS on peer links: mutual verification, error logging, handshake limits and expiry."""

import asyncio
import gc
import socket
import ssl
from collections.abc import Iterator, MutableMapping
from contextlib import suppress
from itertools import groupby
from math import inf
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

from raftkv.cli.admin.certificates import CertificatePaths
from raftkv.consensus.messages import Propose
from raftkv.transport.hello import LINK_PATH, AuxiliaryLink
from raftkv.transport.peers import PeerRoute
from raftkv.transport.port import BOOTSTRAP_PATH
from raftkv.transport.snapshot_transfer import SNAPSHOT_PATH
from raftkv.transport.socket import build_request_kwargs, create_http_session
from raftkv.transport.tls.connection import TlsConnection
from raftkv.transport.tls.listener import MAX_HANDSHAKES, TlsProtocolFactory
from raftkv.transport.tls.reloading import CertificateReloader
from raftkv.transport.tls.trust import CaBundle
from tests.support.logs import capture_logs
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_envelope,
    make_peer_pair,
    running_peers,
    silent_server,
)
from tools.harness.certificates import (
    DAY_S,
    HOST,
    MinimalCertificate,
    ca,
    certificates,
    install_certificates,
    user_files,
)
from tools.harness.waiting import DEADLINE_S, until

Lines = list[MutableMapping[str, Any]]
FAILED = "Connection to peer failed, retrying"


@pytest.fixture
def log_lines() -> Iterator[Lines]:
    with capture_logs() as lines:
        yield lines


def load_unverified(issued: CertificatePaths, monkeypatch: pytest.MonkeyPatch) -> CertificateReloader:
    """Load certificates without the validation that a node would apply."""
    valid = {"notBefore": "Jan  1 00:00:00 2020 GMT", "notAfter": "Jan  1 00:00:00 2099 GMT"}
    valid |= {"issuer": "", "subject": ""}
    with monkeypatch.context() as patch:
        patch.setattr("raftkv.transport.tls.certificates._verify_node_certificate", lambda *_: valid)
        return certificates(issued)


async def test_messages_arrive_in_order_over_tls_link() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=certificates())
    two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS}, certificates=certificates())
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected() and one.bulk_up and two.bulk_up)
        one.network.send([make_envelope("n1", "n2", number) for number in range(3000)])
        # The link was idle, so nothing waits for a later pass of the event loop.
        assert one.network._outgoing_links[two.name].main_sender.queue.pop_frame() is None
        await until(lambda: len(two.numbers) == 3000)
        assert two.numbers == list(range(3000))


@pytest.mark.parametrize(
    "path", [LINK_PATH, *(kind.value for kind in AuxiliaryLink), SNAPSHOT_PATH, BOOTSTRAP_PATH, "/"]
)
async def test_peer_port_rejects_user_certificate_signed_by_same_ca(log_lines: Lines, path: str) -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=certificates())
    tls = certificates().current.outgoing
    tls.load_cert_chain(user_files().certificate, user_files().key)
    method = "POST" if path in (SNAPSHOT_PATH, BOOTSTRAP_PATH) else "GET"
    async with running_peers(one), aiohttp.ClientSession() as session:
        response = await session.request(method, f"https://{one.address}{path}", ssl=tls)
        assert response.status == 403
        assert "The certificate of 'alice' isn't a node's" in await response.text()
    assert [line["name"] for line in log_lines if line["log_level"] == "warning"] == ["alice"]


CASES = {  # the second node's defect: (reason logged when connecting, reason logged when accepting)
    "another CA": (
        "its certificate is rejected: self-signed certificate",
        "doesn't trust our CA",
    ),
    "expired": ("its certificate is rejected: certificate has expired", "certificate has expired"),
    "another host": ("its certificate is rejected: IP address mismatch", ""),
    "not a node's": ("its certificate is rejected: the certificate of 'wrong' isn't a node's", ""),
    "no TLS": ("no TLS connection: wrong version number", "it doesn't use TLS"),
}


def make_invalid_certificates(case: str, monkeypatch: pytest.MonkeyPatch) -> CertificateReloader | None:
    """The certificates of a node that others must reject."""
    if case == "no TLS":
        return None
    if case == "another CA":
        return certificates(ca("another").issue_node_cert([HOST]))
    if case == "another host":
        monkeypatch.setattr("raftkv.cli.admin.certificates.LOOPBACK_HOSTS", ())
        return load_unverified(ca().issue_node_cert(["10.1.2.3"]), monkeypatch)
    if case == "not a node's":
        monkeypatch.setattr("raftkv.cli.admin.certificates.NODE_URI", "urn:another")
    return load_unverified(ca().issue_node_cert(["wrong"], -0.01 if case == "expired" else 1), monkeypatch)


@pytest.mark.parametrize("case", CASES)
async def test_peer_with_invalid_tls_setup_stays_disconnected_and_reason_is_logged(
    log_lines: Lines, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=certificates())
    two = RecordingPeer(
        "n2", {"n1": UNREACHABLE_ADDRESS}, certificates=make_invalid_certificates(case, monkeypatch)
    )
    connect_reason, accept_reason = CASES[case]

    def is_logged() -> bool:
        failures = [str(line.get("reason")) for line in log_lines if line["event"] == FAILED]
        logged = [f"{line['event']}: {line.get('reason')}" for line in log_lines if "remote" in line]
        return any(reason.startswith(connect_reason) for reason in failures) and any(
            accept_reason in message for message in ["", *logged]
        )

    async with running_peers(one, two):
        await until(is_logged)
        assert not one.is_connected()
        assert not two.is_connected()


@pytest.mark.parametrize("case", ["valid", *CASES])
async def test_only_authenticated_peer_can_report_that_cluster_was_replaced(
    log_lines: Lines, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=certificates())
    tls = certificates() if case == "valid" else make_invalid_certificates(case, monkeypatch)
    recovered = RecordingPeer("n2", {}, cluster="c2", certificates=tls)
    recovered.recovered_from = "c1"
    async with running_peers(old, recovered):
        await until(lambda: any(line.get("address") == recovered.address for line in log_lines))
        assert set(old.replaced_at) == ({"n2"} if case == "valid" else set())


async def test_listener_yields_to_event_loop_between_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many simultaneous connections must not delay heartbeats."""
    monkeypatch.setattr("raftkv.transport.tls.listener._HANDSHAKE_BUDGET_S", 0.0)
    done: list[str] = []

    class Handshake:
        def continue_handshake(self) -> None:
            done.append("handshake")

    listener = TlsProtocolFactory(asyncio.Protocol, lambda: certificates().current.client_port)
    for _ in range(3):
        listener.on_handshake_data(Handshake())  # type: ignore[arg-type]
    while done.count("handshake") < 3:
        done.append("other")
        await asyncio.sleep(0)
    assert [step for step, _ in groupby(done)] == ["other", "handshake"] * 3


async def test_queued_handshakes_are_skipped_for_disconnected_clients(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftkv.transport.tls.listener._HANDSHAKE_BUDGET_S", 0.0)
    responses: list[None] = []
    monkeypatch.setattr(TlsConnection, "flush_encrypted_data", lambda _: responses.append(None))
    contexts = certificates().current
    listener = TlsProtocolFactory(asyncio.Protocol, lambda: contexts.client_port)
    ends = []
    for _ in range(20):
        near, far = socket.socketpair()
        client_hello = ssl.MemoryBIO()
        with suppress(ssl.SSLWantReadError):
            contexts.outgoing.wrap_bio(ssl.MemoryBIO(), client_hello, server_hostname=HOST).do_handshake()
        with far:
            far.sendall(client_hello.read())
        ends.append(near)
    loop = asyncio.get_running_loop()
    accepted = await asyncio.gather(*(loop.connect_accepted_socket(listener, end) for end in ends))
    await until(lambda: all(transport.is_closing() for transport, _ in accepted))
    # The first few handshakes run before the event loop notices the disconnects.
    assert len(responses) <= 3


async def test_stalled_handshakes_are_evicted_or_time_out_without_blocking_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftkv.transport.tls.listener._HANDSHAKE_TIMEOUT_S", DEADLINE_S)
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=certificates())
    two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS}, certificates=certificates())
    async with running_peers(one):
        idle = [await asyncio.open_connection(HOST, one.port) for _ in range(MAX_HANDSHAKES + 10)]
        with suppress(ConnectionResetError):
            assert await idle[0][0].read() == b""
        assert not idle[-1][0].at_eof()
        async with running_peers(two):
            one.set_peers(two)
            two.set_peers(one)
            await until(lambda: one.is_connected() and two.is_connected())
        monkeypatch.setattr("raftkv.transport.tls.listener._HANDSHAKE_TIMEOUT_S", 0.01)
        reader, writer = await asyncio.open_connection(HOST, one.port)
        with suppress(ConnectionResetError):
            assert await reader.read() == b""
        for _, idle_writer in (*idle, (reader, writer)):
            idle_writer.close()


async def test_cancelled_tls_connection_attempt_causes_no_event_loop_error() -> None:
    errors: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
    tls = certificates()
    async with silent_server() as address, create_http_session() as session:
        for passes in range(12):
            attempt = asyncio.ensure_future(session.get(**build_request_kwargs(PeerRoute(address), "/", tls)))
            for _ in range(passes):
                await asyncio.sleep(0)
            attempt.cancel()
            await asyncio.gather(attempt, return_exceptions=True)
        for _ in range(8):
            await asyncio.sleep(0)
    gc.collect()
    assert errors == []


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("reason", ["it expires", "its CA is removed"])
def test_outgoing_link_closes_when_peer_certificate_expires_or_loses_trust(run: Any, reason: str) -> None:
    """The peer has no reason to close the link, so the sender must."""

    async def check() -> None:
        errors: list[str] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
        reloader = certificates()
        one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=reloader)
        two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS}, certificates=certificates())
        async with running_peers(one, two):
            await until(lambda: one.bulk_up and one.is_connected())
            trust = reloader.current.outgoing.trust_tracker
            trust.untrack(one.network._listener._main_links[two.name].request.transport)  # type: ignore[arg-type]
            if reason == "it expires":
                trust.close_expired(inf)
            else:
                trust.set_trusted_cas(CaBundle(frozenset(), ()))
            one.network.send([make_envelope("n1", "n2")])
            await until(lambda: ("n2", "out", False) in one.link_changes)
            assert two.numbers == []
        assert errors == []

    run(check())


@pytest.mark.parametrize("passes", range(6))
def test_send_right_after_peer_closes_link_causes_no_event_loop_error(passes: int) -> None:
    async def check() -> None:
        errors: list[str] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
        one, two = make_peer_pair(certificates=certificates())
        async with running_peers(one, two):
            await until(lambda: one.is_connected() and two.is_connected())
            two.network._listener.disconnect(one.name)
            for _ in range(passes):
                await asyncio.sleep(0)
            for _ in range(10):
                one.network.send([make_envelope("n1", "n2", message=Propose((bytes(200_000),)))] * 3)
                await asyncio.sleep(0)
            await until(lambda: ("n2", "out", False) in one.link_changes)
        assert errors == []

    uvloop.run(check())


async def test_not_yet_valid_certificate_is_loaded_once_it_becomes_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CA's clock is ahead. The failure is logged at most once."""
    monkeypatch.setattr("raftkv.base.secret_files._POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr("raftkv.transport.tls.reloading._CLOCK_SKEW_S", 0)
    authority = MinimalCertificate("ca")
    reloader = CertificateReloader(
        install_certificates(tmp_path, [MinimalCertificate("node", authority)], [authority]), HOST
    )
    new = MinimalCertificate("node", authority, (2, 50 * DAY_S))
    install_certificates(tmp_path, [new], [authority])
    with capture_logs() as lines:
        watcher = asyncio.create_task(reloader.watch_files())
        await until(lambda: reloader.current.expires_at_s == new.expires_at_s)
        watcher.cancel()
    assert sum("not yet valid" in line.get("reason", "") for line in lines) <= 1
