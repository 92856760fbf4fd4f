"""Tests for ``AsyncClient``'s transparent use of a WebSocket for frequent calls."""

import asyncio
import gc
import pickle
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv import AsyncClient, Get, Increment, RaftkvError, Txn, Unauthenticated, Unreachable
from raftkv.api.http import call_socket
from raftkv.client.http import allowed_endpoints, credentials
from raftkv.client.http.connections.pending_connections import CONNECT_TIMEOUT_S
from raftkv.client.http.websocket.dispatcher import MAX_CALL_BYTES, OPEN_FAILURE_BACKOFF_S
from raftkv.client.http.websocket.loop_websockets import MAX_SOCKETS, STALL_TIMEOUT_S
from raftkv.errors import NoQuorum, Outcome
from tests.support.api.call_socket import unlocking_new_sockets
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.node import REALISTIC_LIMITS
from tests.support.client.relay import BAD_HANDSHAKE_RESPONSES, ClientRelay
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.waiting import until
from tools.harness.websocket_counter import WebSocketCallCounter


@pytest.fixture(autouse=True)
def unlocked_sockets() -> Iterator[None]:
    with unlocking_new_sockets():
        yield


@pytest.fixture
async def relay(node: RestNode) -> AsyncIterator[ClientRelay]:
    async with ClientRelay(node.port) as relay:
        yield relay


@asynccontextmanager
async def with_socket(relay: ClientRelay, *others: str, **options: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([relay.url, *others], learn=False, **options) as client:
        await relay.warm_up(lambda: client.get("warm"))
        yield client


@pytest.fixture
async def client(relay: ClientRelay) -> AsyncIterator[AsyncClient]:
    async with with_socket(relay) as client:
        yield client


def now() -> float:
    return asyncio.get_running_loop().time()


async def outcomes(*calls: Awaitable[Any]) -> list[Any]:
    return await asyncio.gather(*calls, return_exceptions=True)


def hold_writes(node: RestNode) -> asyncio.Event:
    """Block writes of keys that contain "slow" until the returned event is set."""
    propose = node.service.propose
    released = asyncio.Event()

    async def held(command: bytes, *arguments: Any) -> Any:
        if b"slow" in command:
            await released.wait()
        return await propose(command, *arguments)

    vars(node.service)["propose"] = held
    return released


# -- equivalence with REST -----------------------------------------------------------------------------------

WEBSOCKET_CALLS: dict[str, Callable[[AsyncClient], Awaitable[Any]]] = {
    "put": lambda client: client.put(b"\xff/../a b//#?%", b"\xfe", content_type="image/png"),
    "put with a TTL": lambda client: client.put("k", {"a": 1}, ttl=100, if_revision=1),
    "put that fails": lambda client: client.put("k", "v", if_absent=True),
    "put without its lease": lambda client: client.put("k", "v", lease=77),
    "put with a wrong argument": lambda client: client.put("k", "v", if_revision=-1),
    "put with a quoted key": lambda client: client.put("k", "v", idempotency_key='"mine"'),
    "put with an empty type": lambda client: client.put("k", "v", content_type=""),
    "put of a long key": lambda client: client.put("k" * 2000, "v"),
    "delete": lambda client: client.delete("k", if_revision=1, idempotency_key="mine"),
    "delete of nothing": lambda client: client.delete("missing"),
    "read": lambda client: client.read("k"),
    "stale read": lambda client: client.read("k", consistency="stale"),
    "read of nothing": lambda client: client.read(".."),
    "transaction": lambda client: client.commit(Txn(then=(Increment("n", 2), Get("k")))),
    "transaction that fails": lambda client: client.increment("k"),
    "grant": lambda client: client.grant(60, id=5),
    "renewal of nothing": lambda client: client.keep_alive(77),
}
OTHER_CALLS: dict[str, Callable[[AsyncClient], Awaitable[Any]]] = {
    "put with a wrong header": lambda client: client.put("k", "v", content_type="a\nb"),
    "put with a padded header": lambda client: client.put("k", "v", content_type=" a/b "),
    "put with a long header": lambda client: client.put("k", "v", content_type="a/" + "b" * 10_000),
    "put of a very long key": lambda client: client.put("k" * 15_000, "v"),
    "put of a large value": lambda client: client.put("k", bytes(4 * MAX_CALL_BYTES)),
    "poll in vain": lambda client: client.poll("k", since=2, wait=7),
    "read of a large value": lambda client: client.read("large"),
    "transaction with a large result": lambda client: client.commit(Txn(then=(Increment("n"), Get("large")))),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", WEBSOCKET_CALLS | OTHER_CALLS)
async def test_call_has_same_result_with_and_without_websocket(loop: MemoryLoop, name: str) -> None:
    def normalize(result: Any, url: str) -> object:
        if isinstance(result, RaftkvError):
            return type(result), result.status, result.detail.replace(url, ""), result.outcome, result.extra
        assert not isinstance(result, Exception)
        return result

    runs = []
    for websocket in (False, True):
        async with (
            RestNode(loop, REALISTIC_LIMITS) as node,
            ClientRelay(node.port) as relay,
            AsyncClient(relay.url, learn=False, websocket=websocket) as client,
        ):
            await client.put("k", "v")
            await client.put("large", bytes(200_000))
            if websocket:
                await relay.warm_up(lambda: client.get("k"))
            got = [
                normalize(*await outcomes((WEBSOCKET_CALLS | OTHER_CALLS)[name](client)), relay.url)
                for _ in range(2)
            ]
            assert name in OTHER_CALLS or bool(relay.requests) != websocket
            assert relay.handshakes == websocket
            runs.append((got, (await client.page()).items))
    assert runs[0] == runs[1]


async def test_node_receives_same_timeouts_over_websocket_as_over_rest(
    node: RestNode, relay: ClientRelay
) -> None:
    async def timeouts_ms(client: AsyncClient) -> list[int]:
        node.service.timeouts_ms.clear()
        for timeout_s in (0.2, 1, 5, 600):
            await client.put("k", "v", timeout=timeout_s)
            await client.get("k", timeout=timeout_s)
        return list(node.service.timeouts_ms)

    for others in ([], [node.url]):
        async with AsyncClient([relay.url, *others], learn=False, websocket=False) as plain:
            expected = await timeouts_ms(plain)
        async with with_socket(relay, *others) as client:
            assert await timeouts_ms(client) == pytest.approx(expected, abs=2)
            assert relay.requests == []


@pytest.mark.parametrize("timeout_s", [0.05, 0.3, 0.45, 3])
async def test_unanswered_write_times_out_with_unknown_outcome(
    node: RestNode, client: AsyncClient, timeout_s: float
) -> None:
    released = hold_writes(node)
    began = now()
    with pytest.raises(Unreachable, match="no response in time") as raised:
        await client.put("slow", "v", timeout=timeout_s)
    assert (raised.value.outcome, now() - began) == (Outcome.UNKNOWN, pytest.approx(timeout_s, abs=0.005))
    released.set()


async def test_outcome_stays_unknown_if_retry_fails_after_lost_response(
    node: RestNode, relay: ClientRelay, client: AsyncClient
) -> None:
    relay.sockets[0].drops_responses = True
    put = asyncio.create_task(client.put("k", "v"))
    await until(lambda: node.store.revision)
    node.service.propose_error = NoQuorum("there is no leader")
    relay.sockets[0].close()
    assert (await outcomes(put))[0].outcome is Outcome.UNKNOWN


async def test_call_completes_while_websocket_is_at_its_pending_call_limit(
    node: RestNode, relay: ClientRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_socket, "MAX_CALLS", 1)
    async with with_socket(relay) as client:
        released = hold_writes(node)
        first = asyncio.create_task(client.put("slow", "v"))
        await asyncio.sleep(0)
        await client.put("other", "v", timeout=0.3)
        released.set()
        await first


async def test_cancelling_lock_call_ends_server_side_wait(
    node: RestNode, relay: ClientRelay, client: AsyncClient
) -> None:
    holder, *waiters = [(await client.grant(60)).lease for _ in range(3)]
    await client.locks.acquire("door", holder)
    kept, cancelled = [asyncio.create_task(client.locks.acquire("door", lease)) for lease in waiters]
    await advance(100)
    began = now()
    await client.locks.release("door", holder)
    assert (await kept).lease == waiters[0]
    cancelled.cancel()
    await until(lambda: node.is_idle)
    assert (relay.requests, relay.handshakes, now() - began) == ([], 1, pytest.approx(0, abs=0.05))


# -- opening -------------------------------------------------------------------------------------------------


async def test_infrequent_calls_do_not_open_websocket(relay: ClientRelay) -> None:
    async with AsyncClient(relay.url, learn=False) as client:
        for _ in range(3):
            await client.get("k")
            await client.page()
            await client.poll("k", since=0, wait=0)
            await advance(20_000)
    assert relay.handshakes == 0


@pytest.mark.slow
@pytest.mark.parametrize("name", BAD_HANDSHAKE_RESPONSES)
async def test_invalid_handshake_falls_back_to_rest_until_backoff_expires(
    relay: ClientRelay, name: str
) -> None:
    relay.handshake_response = BAD_HANDSHAKE_RESPONSES[name]
    async with AsyncClient(relay.url, learn=False) as client:
        for count in range(1, round(CONNECT_TIMEOUT_S) + 5):
            began = now()
            assert (await client.increment("n")).value == count == len(relay.requests)
            assert now() - began < 0.01
            await advance(1000)
        assert (relay.handshakes, relay.sockets) == (1, [])
        relay.handshake_response = None
        await advance(1000 * OPEN_FAILURE_BACKOFF_S)
        await relay.warm_up(lambda: client.get("n"))


async def test_websocket_is_closed_when_server_floods_it_with_invalid_messages(relay: ClientRelay) -> None:
    relay.handshake_response = BAD_HANDSHAKE_RESPONSES["101 and text"] + b"\x81\x02hi" * 20_000
    async with AsyncClient(relay.url, learn=False) as client:
        await client.get("k")
        await client.get("k")
        await advance(100)
        assert (relay.handshakes, relay.sockets) == (1, [])


@pytest.mark.parametrize("scheme", ["http", "HTTP"])
async def test_websocket_opens_for_endpoint_with_path_prefix(node: RestNode, scheme: str) -> None:
    async with (
        ClientRelay(node.port, prefix="/store/a") as relay,
        AsyncClient(relay.url.replace("http", scheme), learn=False) as client,
    ):
        await relay.warm_up(lambda: client.put("k", "v"))
        assert client.endpoints == (relay.url,)


async def test_websocket_is_not_used_when_http_proxy_is_set(
    relay: ClientRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In memory, all addresses are local, and requests ignore the proxy."""
    monkeypatch.setenv("http_proxy", "proxy.test:3128")
    monkeypatch.setenv("no_proxy", "")
    async with AsyncClient(relay.url.replace("127.0.0.1", "192.0.2.1"), learn=False) as client:
        for _ in range(5):
            await client.get("k")
    assert (len(relay.requests), relay.handshakes) == (5, 0)


@pytest.mark.parametrize("websocket", [False, True])
async def test_client_copies_preserve_websocket_setting(relay: ClientRelay, websocket: bool) -> None:
    client = AsyncClient(relay.url, learn=False, websocket=websocket)
    for copy in (pickle.loads(pickle.dumps(client)), client.with_endpoints(relay.url)):
        async with copy:
            for _ in range(5):
                await copy.get("k")
    assert relay.handshakes == 2 * websocket


async def test_open_websocket_does_not_bypass_endpoint_allowlist(
    node: RestNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(allowed_endpoints, "allowlist", "http://127.0.0.1:1")
    with pytest.raises(Unreachable, match="nothing was sent"):
        await client.put("k", "v")
    assert node.store.revision == 0


# -- broken sockets ------------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("fault", ["closed", "dropped", "answers lost"])
async def test_calls_on_broken_websocket_are_retried_and_applied_once(
    relay: ClientRelay, client: AsyncClient, fault: str
) -> None:
    (socket,) = relay.sockets
    socket.drops_requests = fault != "answers lost"
    socket.drops_responses = True
    began = now()
    if fault == "closed":
        asyncio.get_running_loop().call_later(0.01, socket.close)
    absent, *counts = await asyncio.gather(client.get("k"), *(client.increment("n") for _ in range(10)))
    assert (absent, sorted(count.value for count in counts)) == (None, list(range(1, 11)))
    assert now() - began == pytest.approx(0 if fault == "closed" else client.timeout_s / 2, abs=0.1)
    await relay.warm_up(lambda: client.get("n"))
    assert socket not in relay.sockets


async def test_new_call_bypasses_stalled_websocket(relay: ClientRelay, client: AsyncClient) -> None:
    relay.sockets[0].drop()
    first = asyncio.create_task(client.get("k"))
    await advance(1000 * STALL_TIMEOUT_S + 10)
    await client.get("k")
    assert not first.done()
    await first


async def test_only_probe_and_lease_renewals_bypass_stalled_websocket_until_rest_responds(
    relay: ClientRelay, client: AsyncClient
) -> None:
    lease = (await client.grant(1)).lease
    relay.sockets[0].drop()
    first = asyncio.create_task(client.get("k"))
    await advance(1000 * STALL_TIMEOUT_S + 10)
    probe = asyncio.create_task(client.get("k"))
    concurrent = asyncio.create_task(client.get("k"))
    renewal = asyncio.create_task(client.keep_alive(lease))
    await advance(10)
    later = asyncio.create_task(client.get("k"))
    await advance(10)
    assert [call.done() for call in (probe, concurrent, renewal, later)] == [True, False, True, True]
    await asyncio.gather(first, probe, concurrent, renewal, later)


async def test_long_idle_websocket_is_not_reused(relay: ClientRelay, client: AsyncClient) -> None:
    relay.sockets[0].drop()
    await advance(20_000)
    await client.get("k", timeout=0.1)


async def test_call_to_unresponsive_node_is_hedged_to_next_endpoint(
    node: RestNode, relay: ClientRelay
) -> None:
    async with with_socket(relay, node.url) as client:
        for link in relay.links:
            link.drops_responses = True
        began = now()
        assert [(await client.increment("n")).value for _ in range(2)] == [1, 2]
        assert (now() - began, relay.requests) == (pytest.approx(2, abs=0.05), [])


async def test_writes_without_idempotency_key_use_rest(relay: ClientRelay) -> None:
    async with with_socket(relay, idempotent=False) as client:
        await client.put("keyed", "v", idempotency_key="mine")
        await client.put("plain", "v")
        await client.increment("n")
    assert relay.requests == ["PUT /v1/kv/plain", "POST /v1/txn"]


async def test_websocket_to_node_without_quorum_is_replaced(loop: MemoryLoop, relay: ClientRelay) -> None:
    """A load balancer would send new connections to a healthy node."""
    async with RestNode(loop) as partitioned:
        healthy = relay.port
        relay.port = partitioned.port
        async with with_socket(relay) as client:
            relay.port = healthy
            partitioned.service.barrier_error = NoQuorum("there is no leader")
            for link in relay.links:
                if not link.is_websocket:
                    link.close()
            await client.get("k")
            read_count = len(partitioned.service.by_lease)
            await relay.warm_up(lambda: client.get("k"))
            assert len(partitioned.service.by_lease) == read_count


async def test_websocket_reconnects_to_restored_cluster(
    node: RestNode, relay: ClientRelay, client: AsyncClient
) -> None:
    former = node.service.cluster_id
    node.service.cluster_id = "1111111111111111"
    await node.aclose()
    async with RestNode(node.loop, cluster_id=node.service.cluster_id) as restored:
        restored.service.previous_cluster_ids = (former,)
        relay.port = restored.port
        await relay.warm_up(lambda: client.put("k", "v"))


async def test_websocket_is_reopened_with_new_token_after_old_token_is_revoked(account: Account) -> None:
    async with ClientRelay(account.node.port) as relay, with_socket(relay, token=account.file) as client:
        await account.revoke_token()
        with pytest.raises(Unauthenticated):
            await client.get("k")
        await account.renew_token()
        await relay.warm_up(lambda: client.get("k"))
        assert (relay.handshakes, len(relay.sockets)) == (2, 1)


# -- limits and closing --------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_lease_renewal_and_lock_acquire_bypass_full_websocket(
    node: RestNode, relay: ClientRelay, client: AsyncClient
) -> None:
    # This burst lets the client's limit of calls grow to that of the socket.
    await asyncio.gather(*(client.get("k") for _ in range(600)))
    lease = await client.grant(10)
    released = hold_writes(node)
    writes = asyncio.gather(*(client.increment("slow") for _ in range(1000)))
    await advance(10)
    began = now()
    await client.keep_alive(lease.lease)
    await client.locks.acquire("door", lease.lease)
    assert now() - began < 0.01
    released.set()
    assert sorted(result.value for result in await writes) == list(range(1, 1001))
    assert (len(relay.requests), relay.handshakes) == (2, 1)


async def test_stalled_calls_open_at_most_max_websockets(
    node: RestNode, relay: ClientRelay, client: AsyncClient
) -> None:
    released = hold_writes(node)
    writes = []
    for _ in range(3 * MAX_SOCKETS):
        writes.append(asyncio.create_task(client.put("slow", "v", timeout=600)))
        await advance(1000 * STALL_TIMEOUT_S + 10)
        await client.get("k")
        await advance(10)
    assert len(relay.sockets) == MAX_SOCKETS
    released.set()
    await asyncio.gather(*writes)
    await relay.warm_up(lambda: client.get("k"))
    await until(lambda: len(relay.sockets) == 1)


async def test_close_aborts_pending_calls_and_client_can_reopen(
    node: RestNode, relay: ClientRelay, client: AsyncClient
) -> None:
    holder, waiter = [(await client.grant(60)).lease for _ in range(2)]
    await client.locks.acquire("door", holder)
    waiting = asyncio.create_task(client.locks.acquire("door", waiter))
    await advance(10)
    await client.close()
    assert [type(end) for end in await outcomes(waiting, client.get("k"))] == [RuntimeError] * 2
    await advance(10)
    assert (relay.links, node.is_idle) == ([], True)
    async with client:
        await relay.warm_up(lambda: client.get("k"))


async def test_garbage_collected_client_closes_its_websocket(relay: ClientRelay) -> None:
    clients = [AsyncClient(relay.url, learn=False)]
    await relay.warm_up(lambda: clients[0].get("k"))
    clients.clear()
    gc.collect()
    await advance(10)
    assert relay.sockets == []


@pytest.mark.slow
async def test_initial_burst_of_calls_moves_to_websocket_once_open(node: RestNode) -> None:
    async with AsyncClient(node.url, learn=False) as client:
        carried = WebSocketCallCounter(client)
        counts = await asyncio.gather(*(client.increment("n") for _ in range(1000)))
    assert sorted(count.value for count in counts) == list(range(1, 1001))
    assert carried.count > 700


async def test_calls_check_a_token_file_only_every_few_milliseconds(
    account: Account, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ClientRelay(account.node.port) as relay, with_socket(relay, token=account.file) as client:
        read_signature = Mock(wraps=credentials.read_file_signature)
        monkeypatch.setattr(credentials, "read_file_signature", read_signature)
        for expected_checks in (1, 2):
            await asyncio.sleep(0.02)
            await asyncio.gather(*(client.get("warm") for _ in range(5)))
            assert read_signature.call_count == expected_checks
