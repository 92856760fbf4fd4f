"""Tests for both clients' WebSockets over real sockets. ``AsyncClient`` has more tests in virtual time."""

import asyncio
import gc
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from textwrap import dedent
from typing import Any
from unittest import mock

import pytest
import uvloop

from raftkv import AsyncClient, Client, Unreachable
from raftkv.base.certificate_names import get_common_name
from raftkv.client.http import attempts
from raftkv.client.http.websocket import loop_websockets
from raftkv.client.http.websocket.dispatcher import MAX_CALL_BYTES
from raftkv.client.http.websocket.protocol import SansIoWebSocket
from raftkv.errors import Outcome
from tests.support.api.call_socket import unlocking_new_sockets
from tests.support.api.node import RestNode
from tests.support.client.relay import BAD_HANDSHAKE_RESPONSES, ClientRelay
from tests.support.loop_thread import LoopThread
from tools.harness.certificates import certificates, user_files
from tools.harness.waiting import DEADLINE_S, block_until, until
from tools.harness.websocket_counter import WebSocketCallCounter

BOTH_CLIENTS = pytest.mark.parametrize("kind", [Client, AsyncClient])


class AsyncAdapter:
    """Gives a ``Client`` the methods of an ``AsyncClient``."""

    def __init__(self, client: Client) -> None:
        self.blocking = client
        self._executor = client._executor

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **options: asyncio.to_thread(getattr(self.blocking, name), *args, **options)


@asynccontextmanager
async def open_client(kind: type, *endpoints: str, **options: Any) -> AsyncIterator[Any]:
    client = kind(endpoints, timeout=DEADLINE_S, learn=False, **options)
    if isinstance(client, AsyncClient):
        async with client:
            yield client
    else:
        with client:
            yield AsyncAdapter(client)


@pytest.fixture(autouse=True)
def unlocked_sockets() -> Iterator[None]:
    with unlocking_new_sockets():
        yield


@pytest.fixture
async def relay(node: RestNode) -> AsyncIterator[ClientRelay]:
    async with ClientRelay(node.port) as relay:
        yield relay


@pytest.fixture
async def client(relay: ClientRelay) -> AsyncIterator[Any]:
    """A blocking client with one open socket."""
    async with open_client(Client, relay.url) as client:
        await relay.warm_up(lambda: client.get("warm"))
        yield client


async def test_unusual_keys_use_websocket_and_large_values_fall_back_to_http(
    relay: ClientRelay, client: Any
) -> None:
    for key in ("a/../b c//#?%", "..", "\udcff"):
        await client.put(key, bytes(MAX_CALL_BYTES // 2), content_type="image/png")
        item = await client.get(key)
        assert (item.key, item.value, item.content_type) == (key, bytes(MAX_CALL_BYTES // 2), "image/png")
    assert relay.requests == []
    await client.put("large", bytes(500_000))
    assert (await client.get("large")).value == bytes(500_000)
    assert relay.requests == ["PUT /v1/kv/large", "GET /v1/kv/large"]


@pytest.mark.parametrize("name", BAD_HANDSHAKE_RESPONSES)
async def test_calls_stay_on_http_after_bad_websocket_handshake_response(
    relay: ClientRelay, name: str
) -> None:
    relay.handshake_response = BAD_HANDSHAKE_RESPONSES[name]
    async with open_client(Client, relay.url) as client:
        assert [(await client.increment("n")).value for _ in range(8)] == list(range(1, 9))
        assert len(relay.requests) == 8
        assert relay.handshakes

        async def is_socket_closed() -> bool:
            await client.get("n")
            return not relay.sockets

        if "silence" not in name and "text" not in name:
            await until(is_socket_closed)


@pytest.mark.parametrize("fault", ["closed while idle", "closed after the write", "dropped"])
async def test_write_is_applied_once_and_client_reconnects_when_websocket_breaks(
    node: RestNode, relay: ClientRelay, client: Any, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    (link,) = relay.sockets
    link.drops_responses = True
    if fault == "closed while idle":
        link.close()
    elif fault == "dropped":
        link.drop()
        monkeypatch.setattr(attempts, "_compute_hedge_delay_s", lambda *_: 1.0)
    increment = asyncio.create_task(client.increment("n"))
    if fault == "closed after the write":
        await until(lambda: node.store.revision)
        link.close()
    assert (await increment).value == 1
    await until(lambda: link not in relay.links)
    await relay.warm_up(lambda: client.get("n"))


async def test_timed_out_write_has_unknown_outcome_and_closes_websocket(
    node: RestNode, relay: ClientRelay, client: Any
) -> None:
    """Otherwise a late response could reach another call."""
    relay.sockets[0].drops_responses = True
    with pytest.raises(Unreachable, match="no response in time") as raised:
        await client.put("k", "v", timeout=0.45)
    assert raised.value.outcome is Outcome.UNKNOWN
    await until(lambda: not relay.sockets)


async def test_lock_wait_does_not_block_other_calls_and_is_aborted_by_client_close(
    node: RestNode, relay: ClientRelay, client: Any
) -> None:
    holder, waiter = [(await client.grant(600)).lease for _ in range(2)]
    await asyncio.to_thread(client.blocking.locks.acquire, "door", holder)
    await until(lambda: node.is_idle)
    waiting = asyncio.create_task(asyncio.to_thread(client.blocking.locks.acquire, "door", waiter))
    await until(lambda: not node.is_idle)
    assert relay.requests == []
    await relay.warm_up(lambda: client.put("other", "v"))
    await client.close()
    with pytest.raises(RuntimeError, match="closed"):
        await waiting
    await until(lambda: not relay.links and node.is_idle)


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@BOTH_CLIENTS
@pytest.mark.parametrize("host", ["localhost", "::1"])
async def test_websocket_connects_to_host_name_or_ipv6_endpoint_with_path_prefix(
    node: RestNode, kind: type, host: str
) -> None:
    if host == "::1" and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    async with (
        ClientRelay(node.port, host=host.replace("localhost", "127.0.0.1"), prefix="/store") as relay,
        open_client(kind, relay.url.replace("127.0.0.1", host)) as client,
    ):
        await relay.warm_up(lambda: client.put("k", "v"))


@pytest.fixture
def secured(monkeypatch: pytest.MonkeyPatch) -> Iterator[RestNode]:
    monkeypatch.setattr(RestNode, "certificates", certificates())
    with closing(LoopThread()) as thread, closing(RestNode(thread)) as node:
        yield node


@BOTH_CLIENTS
async def test_websocket_reconnects_with_replaced_client_certificate(
    secured: RestNode, kind: type, tmp_path: Path
) -> None:
    async def uses_websocket() -> bool:
        before = carried.count
        await client.put("k", "v")
        return carried.count > before

    async def uses_http() -> bool:
        return not await uses_websocket()

    def users() -> set[str]:
        transports = secured.loop.call(lambda: list(secured._server.connections._transports.values()))
        return {get_common_name(transport.get_extra_info("peercert")) for transport in transports}

    files = {"cert": tmp_path / "user.crt", "key": tmp_path / "user.key"}
    async with open_client(kind, secured.url, ca=user_files().ca, **files) as client:
        carried = WebSocketCallCounter(client)
        for name in ("alice", "bob"):
            shutil.copy(user_files(name).certificate, files["cert"])
            shutil.copy(user_files(name).key, files["key"])
            # An open socket only checks the files at intervals.
            await until(uses_http)
            await until(uses_websocket)
            assert name in users()


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
def test_each_event_loop_opens_and_closes_own_websocket(
    secured: RestNode, new_loop: Callable[[], Any]
) -> None:
    async def uses_websocket() -> bool:
        before = carried.count
        await client.put("k", "v")
        return carried.count > before

    client = AsyncClient(secured.url, ca=user_files().ca, timeout=DEADLINE_S, learn=False)
    carried = WebSocketCallCounter(client)
    for _ in range(3):
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(until(uses_websocket))
        secured.wait_for_no_connections()
    gc.collect()


def test_single_call_event_loops_do_not_keep_opening_websockets(node: RestNode) -> None:
    client = AsyncClient(node.url, timeout=DEADLINE_S, learn=False)
    with mock.patch.object(loop_websockets, "SansIoWebSocket", wraps=SansIoWebSocket) as opened_sockets:
        for _ in range(5):
            asyncio.run(client.get("k"))
    assert opened_sockets.call_count <= 1


def test_garbage_collected_client_closes_websockets_without_warning(node: RestNode) -> None:
    cycle: list[Any] = [Client(node.url, timeout=DEADLINE_S, learn=False)]
    cycle += [cycle, WebSocketCallCounter(cycle[0])]
    block_until(lambda: cycle[0].put("k", "v") and cycle[2].count)
    cycle = []
    gc.collect()
    node.wait_for_no_connections()


# -- Tests in a subprocess --

PREAMBLE = """
import asyncio, gc, os, signal, socket, sys, threading, time
from contextlib import suppress
import raftkv
from tools.harness.websocket_counter import WebSocketCallCounter

client = raftkv.Client(sys.argv[1], timeout=600, learn=False)
carried = WebSocketCallCounter(client)

def warm_up():
    before = carried.count
    while carried.count == before:
        client.get("warm")

def files():
    return len(os.listdir("/dev/fd"))
"""

GEVENT = pytest.mark.parametrize(
    "patch", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)


def run(node: RestNode, program: str, patch: str = "") -> None:
    """Run the program, and assert that it succeeds without output."""
    command = [
        sys.executable,
        "-Walways::ResourceWarning",
        "-c",
        patch + PREAMBLE + dedent(program),
        node.url,
    ]
    result = subprocess.run(
        command,
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "", ""), result.stderr


def test_calls_do_not_import_websocket_modules_lazily(node: RestNode) -> None:
    """A forked child or a signal handler could see a partially initialized module."""
    program = """
        async def main():
            async with raftkv.AsyncClient(sys.argv[1], timeout=600, learn=False) as other:
                before, also_carried = set(sys.modules), WebSocketCallCounter(other)
                while not also_carried.count:
                    await other.get("k")
                assert not [name for name in sys.modules.keys() - before if "socket" in name]

        before = set(sys.modules)
        warm_up()
        assert not [name for name in sys.modules.keys() - before if "socket" in name]
        asyncio.run(main())
        """
    run(node, program)


@GEVENT
def test_many_threads_share_few_websockets_and_each_write_is_applied_once(node: RestNode, patch: str) -> None:
    program = """
        from raftkv.client.http import limits
        from raftkv.client.http.websocket import blocking_websockets

        blocking_websockets.MAX_SOCKETS = limits.MAX_REQUESTS_PER_ENDPOINT["ordinary"] = 3
        time.sleep(0.001)
        values, before = [], files()

        def work():
            for _ in range(10):
                values.append(client.increment("n").value)

        warm_up()
        threads = [threading.Thread(target=work) for _ in range(40)]
        for each in threads:
            each.start()
        for each in threads:
            each.join()
        assert sorted(values) == list(range(1, 401)) and carried.count > 1
        assert files() - before <= 8, files()
        client.close()
        while files() > before:
            time.sleep(0.01)
        """
    run(node, program, patch)


@GEVENT
def test_forked_child_opens_own_websocket_and_leaves_parent_connected(node: RestNode, patch: str) -> None:
    program = """
        def count():
            warm_up()
            for _ in range(20):
                client.put(str(os.getpid()), str(os.getpid()))
                assert client.get(str(os.getpid())).text == str(os.getpid())

        def is_connection(file):
            with suppress(OSError), socket.socket(fileno=os.dup(file)) as copy:
                return copy.family == socket.AF_INET

        warm_up()
        assert any(map(is_connection, range(3, 64)))
        if not (child := os.fork()):
            gc.collect()
            assert not any(map(is_connection, range(3, 64)))
            count()
            client.close()
            os._exit(0)
        count()
        assert os.waitpid(child, 0)[1] == 0
        before = carried.count
        client.get("k")
        assert carried.count == before + 1
        """
    run(node, program, patch)


def test_calls_in_signal_handler_and_after_ctrl_c_get_their_own_responses(node: RestNode) -> None:
    program = """
        from raftkv.client.http.connections import sockets

        def signal_during_wait(number):
            def wait_and_signal(*arguments):
                sockets.wait_for_read = wait
                signal.raise_signal(number)
                return wait(*arguments)

            warm_up()
            wait, sockets.wait_for_read = sockets.wait_for_read, wait_and_signal

        def handle(*_):
            warm_up()
            seen.append(client.get("theirs").text)

        seen = []
        client.put("mine", "1"), client.put("theirs", "2")
        signal.signal(signal.SIGALRM, handle)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal_during_wait(signal.SIGALRM)
        assert (client.get("mine").text, seen) == ("1", ["2"])
        signal_during_wait(signal.SIGINT)
        try:
            seen.append(client.get("mine"))
        except KeyboardInterrupt:
            seen += [client.get("theirs").text for _ in range(3)]
        assert seen == ["2"] * 4
        """
    run(node, program)


def test_websocket_pool_grows_to_maximum_number_of_concurrent_calls(node: RestNode) -> None:
    program = """
        from raftkv.client.http.admission import MAX_HTTP_CALLS
        from raftkv.client.requests import Request

        warm_up()
        (known,) = client._executor.websockets._pools.values()
        busy = []
        for _ in range(20 * MAX_HTTP_CALLS):
            if call := known.pool.send(Request("GET", "/v1/kv/k"), "/v1/kv/k", {}):
                busy.append(call)
            if len(busy) == MAX_HTTP_CALLS:
                break
            client.get("k")
        assert len(busy) == MAX_HTTP_CALLS, len(busy)
        client.close()
        """
    run(node, program)
