"""Tests for moving peer links to new connections before their certificates expire."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import uvloop
from msgspec.structs import replace

from raftkv.consensus.messages import HeartbeatReply
from raftkv.transport.tls.certificates import TlsFiles
from raftkv.transport.tls.reloading import CertificateReloader
from tests.support.logs import capture_logs
from tests.support.transport.nodes import UNREACHABLE_ADDRESS, RecordingPeer, make_envelope, running_peers
from tools.harness.certificates import DAY_S, HOST, MinimalCertificate, install_certificates
from tools.harness.waiting import until

RENEWED = "Renewed the connection to peer"


class RenewingPair:
    """Two peers, and their wall clock. OpenSSL keeps the real time."""

    def __init__(
        self, directory: Path, monkeypatch: pytest.MonkeyPatch, lifetime_days: list[int], ca_days: int = 90
    ) -> None:
        self.day = 0.0
        self._started_at_s = time.time()
        self._directory = directory
        self.cas = [MinimalCertificate("ca", valid_s=(-DAY_S, ca_days * DAY_S))]
        monkeypatch.setattr("raftkv.transport.tls.reloading.time", self)
        monkeypatch.setattr("raftkv.transport.tls.reloading._RENEWAL_POLL_INTERVAL_S", 0.01)
        monkeypatch.setattr("raftkv.transport.tls.reloading._EXPIRY_WARNING_S", 0)
        self.reloaders = [
            CertificateReloader(self._install(index, days), HOST) for index, days in enumerate(lifetime_days)
        ]
        self.one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, certificates=self.reloaders[0])
        self.two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS}, certificates=self.reloaders[1])

    def time(self) -> float:
        return self._started_at_s + self.day * DAY_S

    def _install(self, index: int, expiry_day: int) -> TlsFiles:
        certificate = MinimalCertificate("node", self.cas[0], (-DAY_S, expiry_day * DAY_S))
        return install_certificates(self._directory / str(index), [certificate], self.cas)

    async def renew(self, index: int, expiry_day: int) -> None:
        self._install(index, expiry_day)
        self.reloaders[index].request_reload()
        await self.reloaders[index].reload_if_changed()

    async def advance_to(self, day: float) -> None:
        """Move the clock, and close the connections with expired certificates."""
        self.day = day
        for reloader in self.reloaders:
            await reloader.reload_if_changed()

    async def exchange_messages(self, condition: Callable[[], object] = lambda: True) -> None:
        """Send messages both ways until ``condition`` holds, and check that all of them arrive in order."""
        count = len(self.one.numbers)

        def send_and_check() -> object:
            nonlocal count
            self.one.network.send([make_envelope("n1", "n2", count)])
            self.two.network.send([make_envelope("n2", "n1", count)])
            count += 1
            return condition()

        await until(send_and_check)
        await until(lambda: count - 1 in self.one.numbers and count - 1 in self.two.numbers)
        assert self.one.numbers == self.two.numbers == list(range(count))

    async def wait_until_heartbeats_are_copied(self) -> None:
        sent: list[HeartbeatReply] = []
        already_received = len(self.two.envelopes)

        def send_and_check() -> bool:
            sent.append(HeartbeatReply(round=already_received + len(sent)))
            self.one.network.send([make_envelope("n1", "n2", message=sent[-1])])
            received = [envelope.message for envelope in self.two.envelopes[already_received:]]
            return any(received.count(reply) == 2 for reply in sent)

        await until(send_and_check)

    async def wait_until_connected(self) -> None:
        await until(lambda: all(peer.is_connected() and peer.bulk_up for peer in (self.one, self.two)))


def count_events(lines: list[Any], event: str) -> int:
    return sum(line["event"].startswith(event) for line in lines)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("renewing", [[0], [0, 1]], ids=["one node", "both nodes"])
def test_links_stay_up_when_renewed_certificates_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: Any, renewing: list[int]
) -> None:
    async def check() -> None:
        pair = RenewingPair(tmp_path, monkeypatch, [2 if index in renewing else 80 for index in (0, 1)])
        async with running_peers(pair.one, pair.two):
            await pair.wait_until_connected()
            for old_expiry_day, new_expiry_day in ((2, 10), (10, 60)):
                with capture_logs() as lines:
                    for index in renewing:
                        await pair.renew(index, new_expiry_day)
                    await pair.advance_to(old_expiry_day - 0.5)
                    await pair.exchange_messages(lambda: count_events(lines, RENEWED) == 2)
                    await pair.advance_to(old_expiry_day + 0.5)
                    await pair.exchange_messages()
                    await pair.wait_until_heartbeats_are_copied()
                assert [line for line in lines if line["log_level"] in ("warning", "error")] == []
            assert pair.one.lost_peers == pair.two.lost_peers == []

    run(check())


@pytest.mark.parametrize("has_same_key", [True, False])
async def test_links_stay_up_when_ca_expires_only_if_it_was_renewed_with_its_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_same_key: bool
) -> None:
    pair = RenewingPair(tmp_path, monkeypatch, [80, 80], ca_days=2)
    async with running_peers(pair.one, pair.two):
        await pair.wait_until_connected()
        pair.cas.append(MinimalCertificate("ca", key_of=pair.cas[0] if has_same_key else None))
        with capture_logs() as lines:
            for index in (0, 1):
                await pair.renew(index, 80)
            await pair.advance_to(1.5)
            await pair.exchange_messages(lambda: count_events(lines, RENEWED) == 2)
            await pair.advance_to(2.5)
            if has_same_key:
                await pair.exchange_messages()
                assert [line for line in lines if line["log_level"] in ("warning", "error")] == []
                assert pair.one.lost_peers == pair.two.lost_peers == []
            else:
                await until(lambda: pair.one.lost_peers and pair.two.lost_peers)


async def test_message_sent_while_peer_drops_old_connection_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = RenewingPair(tmp_path, monkeypatch, [2, 80])
    async with running_peers(pair.one, pair.two):
        await pair.wait_until_connected()
        listener = pair.two.network._listener
        register = listener._register_main_link

        def send_and_register(link: Any) -> None:
            pair.one.network.send([make_envelope("n1", "n2", 7)])
            register(link)

        monkeypatch.setattr(listener, "_register_main_link", send_and_register)
        await pair.advance_to(1.5)
        await until(lambda: pair.two.numbers == [7])


async def test_links_close_when_certificate_expires_without_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = RenewingPair(tmp_path, monkeypatch, [2, 80])
    async with running_peers(pair.one, pair.two):
        await pair.wait_until_connected()
        with capture_logs() as lines:
            await pair.advance_to(1.5)
            await pair.exchange_messages(lambda: count_events(lines, RENEWED) == 2)
        await pair.advance_to(2.5)
        pair.two.network.send([make_envelope("n2", "n1")])
        await until(lambda: {("n1", "in", False), ("n1", "out", False)} <= set(pair.two.link_changes))


async def test_link_keeps_its_connection_until_renewal_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = RenewingPair(tmp_path, monkeypatch, [2, 80])
    async with running_peers(pair.one, pair.two):
        await pair.wait_until_connected()
        with capture_logs() as lines:
            with monkeypatch.context() as patch:
                patch.setattr("raftkv.transport.listener._MAX_HANDSHAKES", 0)
                await pair.advance_to(1.1)
                await pair.exchange_messages(lambda: count_events(lines, "Can't renew") == 2)
            await pair.advance_to(1.6)
            await pair.exchange_messages(lambda: count_events(lines, RENEWED) == 2)
        assert pair.one.lost_peers == pair.two.lost_peers == []


@pytest.mark.parametrize(
    "change", [{"incarnation_number": 2}, {"cluster_id": "c2"}], ids=["restart", "other"]
)
async def test_link_is_reported_lost_if_renewal_reaches_another_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, Any]
) -> None:
    pair = RenewingPair(tmp_path, monkeypatch, [2, 80])
    async with running_peers(pair.one, pair.two):
        await pair.wait_until_connected()
        registry = pair.two.network._registry
        registry.local_hello = replace(registry.local_hello, **change)
        await pair.advance_to(1.5)
        await until(lambda: ("n2", "out", False) in pair.one.link_changes)
