"""A minimal store interface, with an adapter for each client API.

Adapters only translate. They never retry, except where the documentation tells clients to: a watch resumes on
another node, and an etcd client logs in again.
"""

import asyncio
import json
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    aclosing,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import aiohttp
import grpc

import raftkv
from tests.support.etcd.grpc_client import get_message_types
from tools.harness.cluster import send_once
from tools.harness.waiting import DEADLINE_S
from tools.harness.websocket_counter import WebSocketCallCounter

LONG_TTL_S = 3600  # longer than any check runs
APPLIED = "applied"
NOT_APPLIED = "not_applied"
UNKNOWN = "unknown"
# Error codes that a client may receive when nodes fail.
UNAVAILABLE = ("unreachable", "no_quorum", "timeout", "shutting_down", "moved")


class Failure(Exception):
    """A failed request. ``code`` is a REST API error code, or "unreachable"."""

    def __init__(self, code: str, outcome: str, detail: str) -> None:
        super().__init__(f"{code} ({outcome}): {detail}")
        self.code = code
        self.outcome = outcome
        self.detail = detail


class Entry(NamedTuple):
    value: str
    revision: int  # of its last change
    version: int


class Change(NamedTuple):
    key: str
    value: str | None  # None: deleted


class Endpoint(NamedTuple):
    url: str
    program_port: int = 0  # of the program that embeds the node


@dataclass(frozen=True)
class User:
    """A client's credentials and trusted CA."""

    name: str = ""
    token: str | None = None
    password: str | None = None
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    @cached_property
    def tls(self) -> ssl.SSLContext | None:
        if self.ca is None:
            return None
        context = ssl.create_default_context(cafile=self.ca)
        if self.cert is not None:
            context.load_cert_chain(self.cert, self.key)
        return context


class FrontEnd(ABC):
    """Base adapter. Methods raise ``Failure``. After a node fails, requests go to the next node."""

    def __init__(self, endpoints: Sequence[Endpoint], user: User, timeout_s: float = DEADLINE_S) -> None:
        self.endpoints = list(endpoints)
        self.user = user
        self.timeout_s = timeout_s

    @property
    def carried_calls(self) -> int:
        """The number of calls served over a WebSocket."""
        return 0

    def use_next_node(self) -> None:
        self.endpoints.append(self.endpoints.pop(0))

    @abstractmethod
    async def put(
        self,
        key: str,
        value: str,
        *,
        if_revision: int | None = None,
        lease: int | None = None,
        idempotency_key: str | None = None,
        replicated: str = "majority",
    ) -> int:
        """Write a key, and return the revision."""

    @abstractmethod
    async def get(self, key: str, *, stale: bool = False, revision: int | None = None) -> Entry | None: ...

    @abstractmethod
    async def delete(self, key: str) -> None: ...

    @abstractmethod
    async def scan(self, prefix: str) -> dict[str, Entry]: ...

    @abstractmethod
    async def transact(self, values: Mapping[str, str]) -> int:
        """Write all values in one transaction, and return the revision."""

    @abstractmethod
    async def grant(self, ttl_s: int, key: str) -> int:
        """Grant a lease for keys in the shard of ``key``."""

    @abstractmethod
    async def renew(self, lease: int) -> None: ...

    @abstractmethod
    async def revoke(self, lease: int) -> None: ...

    @abstractmethod
    def lock(self, name: str) -> AbstractAsyncContextManager[int]:
        """Acquire the lock for the duration of the block, and yield its fencing token."""

    @abstractmethod
    async def waiters(self, name: str) -> int:
        """Count the clients waiting for the lock."""

    @abstractmethod
    def watch(self, prefix: str) -> AbstractAsyncContextManager[AsyncIterator[Change]]:
        """Yield an iterator over the changes since the start of the block."""

    @abstractmethod
    async def close(self) -> None: ...


def _drop_none(**options: Any) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


class Rest(FrontEnd):
    """Plain HTTP without a client-side timeout, so the node must respond."""

    def __init__(self, endpoints: Sequence[Endpoint], user: User, timeout_s: float = DEADLINE_S) -> None:
        super().__init__(endpoints, user, timeout_s)
        headers = {"Authorization": f"Bearer {user.token}"} if user.token else {}
        if user.password:
            headers = {"Authorization": aiohttp.encode_basic_auth(user.name, user.password)}
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=user.tls or True),
            headers=headers,
            timeout=aiohttp.ClientTimeout(),
            middlewares=[send_once],
        )

    @contextmanager
    def _connection_errors(self) -> Iterator[None]:
        try:
            yield
        except aiohttp.ClientError as error:
            self.use_next_node()
            outcome = NOT_APPLIED if isinstance(error, aiohttp.ClientConnectorError) else UNKNOWN
            raise Failure("unreachable", outcome, repr(error)) from None

    @asynccontextmanager
    async def _open(self, method: str, path: str, **more: Any) -> AsyncIterator[aiohttp.ClientResponse]:
        with self._connection_errors():
            async with self._session.request(method, self.endpoints[0].url + path, **more) as response:
                if not response.ok:
                    if response.content_type != "application/problem+json":  # from a health probe
                        raise Failure(f"HTTP {response.status}", UNKNOWN, await response.text())
                    error = await response.json()
                    raise Failure(error["code"], error["outcome"], error["detail"])
                yield response

    async def request(self, method: str, path: str, query: Mapping[str, Any] = {}, **more: Any) -> Any:
        """Return the decoded JSON response, or else the raw bytes. ``more`` is passed to aiohttp."""
        if path.startswith("/v1/") and path != "/v1/status":
            query = {"timeout": f"{self.timeout_s}s", **query}
        async with self._open(method, path, params=query, **more) as response:
            return await (response.json() if response.content_type == "application/json" else response.read())

    async def put(self, key: str, value: str, *, idempotency_key: str | None = None, **query: Any) -> int:
        headers = {"Idempotency-Key": idempotency_key} if idempotency_key else {}
        path = f"/v1/kv/{quote(key)}"
        return (await self.request("PUT", path, _drop_none(**query), data=value, headers=headers))["revision"]

    async def get(self, key: str, *, stale: bool = False, revision: int | None = None) -> Entry | None:
        query = _drop_none(format="json", consistency="stale" if stale else None, revision=revision)
        try:
            return self._entry(await self.request("GET", f"/v1/kv/{quote(key)}", query))
        except Failure as failure:
            if failure.code != "key_not_found":
                raise
            return None

    @staticmethod
    def _entry(item: Mapping[str, Any]) -> Entry:
        return Entry(item["value"], item["mod_revision"], item["version"])

    async def delete(self, key: str) -> None:
        await self.request("DELETE", f"/v1/kv/{quote(key)}")

    async def scan(self, prefix: str) -> dict[str, Entry]:
        entries = {}
        query = {"prefix": prefix, "limit": 1000}
        while True:
            page = await self.request("GET", "/v1/kv", query)
            entries |= {item["key"]: self._entry(item) for item in page["items"]}
            if page["cursor"] is None:
                return entries
            query["cursor"] = page["cursor"]

    async def transact(self, values: Mapping[str, str]) -> int:
        puts = [{"put": {"key": key, "value": value}} for key, value in values.items()]
        return (await self.request("POST", "/v1/txn", json={"then": puts}))["revision"]

    async def grant(self, ttl_s: int, key: str) -> int:
        return (await self.request("POST", "/v1/leases", json={"ttl": f"{ttl_s}s", "key": key}))["lease"]

    async def renew(self, lease: int) -> None:
        await self.request("POST", f"/v1/leases/{lease}/keepalive")

    async def revoke(self, lease: int) -> None:
        await self.request("DELETE", f"/v1/leases/{lease}")

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[int]:
        path = f"/v1/locks/{quote(name, safe='')}"
        lease = {"lease": await self.grant(LONG_TTL_S, name)}
        yield (await self.request("POST", path, {"wait": "1h"}, json=lease))["fencing_token"]
        await self.request("DELETE", path, lease)

    async def waiters(self, name: str) -> int:
        return (await self.request("GET", f"/v1/locks/{quote(name, safe='')}"))["waiters"]

    @asynccontextmanager
    async def watch(self, prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
        headers = {"Accept": "application/x-ndjson"}

        async def stream() -> AsyncIterator[Change | None]:
            async with self._open("GET", "/v1/watch", params={"prefix": prefix}, headers=headers) as response:
                async for line in response.content:
                    event = json.loads(line)
                    if event["event"] == "compacted":
                        raise Failure("compacted", NOT_APPLIED, str(event))
                    headers["Last-Event-ID"] = str(event["id"])
                    yield None if event["event"] == "progress" else Change(event["key"], event.get("value"))

        async with _resuming_watch(stream) as changes:
            yield changes

    async def close(self) -> None:
        await self._session.close()


@asynccontextmanager
async def _resuming_watch(stream: Callable[[], Any]) -> AsyncIterator[AsyncIterator[Change]]:
    """Resume a watch across node failures.

    ``stream`` opens a watch where the previous watch ended, and yields None for events that aren't changes.
    """
    current = stream()

    async def changes() -> AsyncIterator[Change]:
        nonlocal current
        while True:
            try:
                async for change in current:
                    if change is not None:
                        yield change
            except Failure as failure:
                if failure.code not in UNAVAILABLE:
                    raise
            current = stream()

    try:
        await anext(current)  # the first event confirms that the watch has started
        async with aclosing(changes()) as resumed:
            yield resumed
    finally:
        await current.aclose()


@contextmanager
def _client_errors() -> Iterator[None]:
    try:
        yield
    except raftkv.RaftkvError as error:
        raise Failure(error.code, error.outcome, error.detail) from None


class AsyncClient(FrontEnd):
    """Adapter for ``raftkv.AsyncClient``. With a single endpoint, node discovery is disabled."""

    made: Any = raftkv.AsyncClient

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        user: User,
        timeout_s: float = DEADLINE_S,
        *,
        websocket: bool = True,
        opening_key: str | None = None,
    ) -> None:
        """With ``opening_key``, the client reads that key before its first call, until it has a WebSocket.

        Most checks make so few calls that they would otherwise use only REST.
        """
        super().__init__(endpoints, user, timeout_s)
        login = {"user": user.name, "password": user.password} if user.password else {"token": user.token}
        tls = {"ca": user.ca, "cert": user.cert, "key": user.key}
        urls = [endpoint.url for endpoint in endpoints]
        options = {"timeout": timeout_s, "learn": len(urls) > 1, "websocket": websocket}
        self._client = self.made(urls, **options, **login, **tls)
        self._carried = WebSocketCallCounter(self._client)
        self._opening_key = opening_key
        self._opening = asyncio.Lock()

    @property
    def carried_calls(self) -> int:
        return self._carried.count

    async def _open_socket(self) -> None:
        """Open and unlock a WebSocket. Stop if a read fails, as some checks use rejected clients."""
        async with self._opening:
            key, self._opening_key = self._opening_key, None
            deadline_s = time.monotonic() + DEADLINE_S
            with suppress(Failure):
                while key is not None and not self.carried_calls:
                    assert time.monotonic() < deadline_s, "the client opens no WebSocket"
                    await self._run(self._client.get, key, consistency="stale")
                if key is not None:
                    await self._unlock_writes(key)

    async def _unlock_writes(self, key: str) -> None:
        """Send a request with each method, without changing anything."""
        unreached_revision = 1 << 52
        for write in (
            partial(self._client.put, key, "", if_revision=unreached_revision),
            partial(self._client.delete, key, if_revision=unreached_revision),
            partial(self._client.commit, raftkv.Txn(then=(raftkv.Get(key),))),
        ):
            with suppress(Failure):
                await self._run(write)

    async def _call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        await self._open_socket()
        return await self._run(method, *arguments, **options)

    async def _run(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        with _client_errors():
            return await method(*arguments, **options)

    async def _all(self, items: Any) -> list[Any]:
        with _client_errors():
            return [item async for item in items]

    async def backup(self) -> bytes:
        return b"".join(await self._all(self._client.backup()))

    async def put(self, key: str, value: str, **options: Any) -> int:
        return (await self._call(self._client.put, key, value, **options)).revision

    async def get(self, key: str, *, stale: bool = False, revision: int | None = None) -> Entry | None:
        options = _drop_none(consistency="stale" if stale else None, revision=revision)
        item = await self._call(self._client.get, key, **options)
        return item and self._entry(item)

    @staticmethod
    def _entry(item: raftkv.Item) -> Entry:
        return Entry(item.text, item.mod_revision, item.version)

    async def delete(self, key: str) -> None:
        await self._call(self._client.delete, key)

    async def scan(self, prefix: str) -> dict[str, Entry]:
        return {item.key: self._entry(item) for item in await self._all(self._client.scan(prefix))}

    async def transact(self, values: Mapping[str, str]) -> int:
        txn = self._client.txn().then(*(raftkv.Put(key, value) for key, value in values.items()))
        return (await self._call(txn.commit)).revision

    async def grant(self, ttl_s: int, key: str) -> int:
        return (await self._call(self._client.grant, ttl_s, key=key)).lease

    async def renew(self, lease: int) -> None:
        await self._call(self._client.keep_alive, lease)

    async def revoke(self, lease: int) -> None:
        await self._call(self._client.revoke, lease)

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[int]:
        lock = self._client.lock(name, ttl=LONG_TTL_S)
        yield await self._call(lock.acquire)
        await self._call(lock.release)

    async def waiters(self, name: str) -> int:
        return (await self._call(self._client.lock_info, name)).waiters

    @asynccontextmanager
    async def watch(self, prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
        with _client_errors():
            async with (
                self._client.watch(prefix=prefix) as watch,
                aclosing(self._changes(watch.poll)) as changes,
            ):
                yield changes

    async def _changes(self, poll: Callable[[float], Any]) -> AsyncIterator[Change]:
        """Yield changes. A denied watch keeps retrying, so raise its error from ``background_errors``."""
        while True:
            if (event := await self._call(poll, 0.05)) is not None:
                yield Change(event.key, event.item and event.item.text)
                continue
            for error in self._client.background_errors.values():
                if isinstance(error, raftkv.PermissionDenied):
                    raise Failure(error.code, error.outcome, error.detail)

    async def close(self) -> None:
        await self._run(self._client.close)


class Client(AsyncClient):
    """Adapter for the blocking ``raftkv.Client``. Each call runs in a separate thread."""

    made = raftkv.Client

    async def _run(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        thread = ThreadPoolExecutor(1)
        future = thread.submit(method, *arguments, **options)
        thread.shutdown(wait=False)
        with _client_errors():
            return await asyncio.wrap_future(future)

    async def _all(self, items: Any) -> list[Any]:
        return await self._call(list, items)

    @asynccontextmanager
    async def watch(self, prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
        watch = await self._call(self._client.watch(prefix=prefix).__enter__)
        async with aclosing(self._changes(watch.poll)) as changes:
            yield changes
        await self._call(watch.close)


class Embedded(AsyncClient):
    """``node.database`` in the program that embeds the node (``program.py``).

    As docs/guide/embedding.md advises, a client does the rest: other operations, and keys of other groups.
    """

    async def database(self, method: str, **arguments: Any) -> Any:
        """Call a method of ``program.Calls``."""
        outcome = NOT_APPLIED
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.endpoints[0].program_port)
            outcome = UNKNOWN
            with closing(writer):
                writer.write(json.dumps([method, self.timeout_s, _drop_none(**arguments)]).encode() + b"\n")
                response = json.loads(await reader.readuntil())
        except (OSError, asyncio.IncompleteReadError) as error:
            self.use_next_node()
            raise Failure("unreachable", outcome, repr(error)) from None
        if "error" in response:
            raise Failure(*response["error"])
        return response["result"]

    async def _here_or_there(self, method: str, **arguments: Any) -> Any:
        try:
            return await self.database(method, **arguments)
        except Failure as failure:
            if (failure.code, failure.outcome) != ("moved", NOT_APPLIED):
                raise
        return await getattr(super(), method)(**arguments)

    async def put(self, key: str, value: str, **options: Any) -> int:
        return await self._here_or_there("put", key=key, value=value, **options)

    async def get(self, key: str, *, stale: bool = False, revision: int | None = None) -> Entry | None:
        if stale:
            return await super().get(key, stale=stale, revision=revision)
        fields = await self._here_or_there("get", key=key, revision=revision)
        return fields and Entry(*fields)

    async def delete(self, key: str) -> None:
        await self._here_or_there("delete", key=key)

    async def grant(self, ttl_s: int, key: str) -> int:
        return await self._here_or_there("grant", ttl_s=ttl_s, key=key)

    async def renew(self, lease: int) -> None:
        await self._here_or_there("renew", lease=lease)

    async def revoke(self, lease: int) -> None:
        await self._here_or_there("revoke", lease=lease)


# etcd clients recognize errors by their text.
_ETCD_ERRORS = {
    "invalid auth token": "unauthenticated",
    "user name is empty": "unauthenticated",
    "authentication failed": "unauthenticated",
    "requires a client certificate": "unauthenticated",
    "permission denied": "permission_denied",
    "requested lease not found": "no_such_lease",
    "has been compacted": "compacted",
    "the operation needs": "too_costly",
    "this one is sharded": "cross_shard",
    "there is no connection available": "unreachable",
}


def _etcd_failure(text: str, is_write: bool = False) -> Failure:
    for part, code in _ETCD_ERRORS.items():
        if part in text:
            return Failure(code, NOT_APPLIED, text)
    return Failure("unreachable", UNKNOWN if is_write else NOT_APPLIED, text)


class Etcd(FrontEnd):
    """etcd's API over gRPC. It works with a real etcd, too."""

    def __init__(self, endpoints: Sequence[Endpoint], user: User, timeout_s: float = DEADLINE_S) -> None:
        super().__init__(endpoints, user, timeout_s)
        self._channels: list[grpc.aio.Channel] = []
        self._login: list[tuple[str, str]] = []
        self._connect()

    def _connect(self) -> None:
        address = self.endpoints[0].url.partition("://")[2]
        user = self.user
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_retries", 0)]
        if user.ca is None:
            self._channels.append(grpc.aio.insecure_channel(address, options))
        else:
            files = (path and path.read_bytes() for path in (user.ca, user.key, user.cert))
            self._channels.append(
                grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*files), options)
            )

    async def _stream(self, name: str, timeout_s: float | None, /, **fields: Any) -> AsyncIterator[Any]:
        """Send one request, and yield its responses."""
        secret = self.user.password or self.user.token
        if secret and not self._login and name != "Authenticate":
            login = await self._call("Authenticate", name=self.user.name, password=secret)
            self._login = [("token", login.token)]
        path, request, response = get_message_types(name)
        method = self._channels[-1].unary_stream(path, request.SerializeToString, response.FromString)
        call = method(request(**_drop_none(**fields)), timeout=timeout_s, metadata=self._login)
        try:
            while (message := await call.read()) is not grpc.aio.EOF:
                yield message
        except grpc.aio.AioRpcError as error:
            failure = _etcd_failure(error.details() or "", name not in ("Range", "Authenticate"))
            if failure.code == "unreachable":
                self.use_next_node()
                self._connect()
            self._login = []
            raise failure from None
        finally:
            call.cancel()

    async def _call(self, name: str, /, **fields: Any) -> Any:
        timeout_s = None if name == "Lock" else self.timeout_s
        (response,) = [message async for message in self._stream(name, timeout_s, **fields)]
        return response

    async def put(
        self, key: str, value: str, *, if_revision: int | None = None, lease: int | None = None
    ) -> int:
        put = _drop_none(key=key.encode(), value=value.encode(), lease=lease)
        if if_revision is None:
            return (await self._call("Put", **put)).header.revision
        unchanged = {"key": key.encode(), "target": "MOD", "mod_revision": if_revision}
        response = await self._call("Txn", compare=[unchanged], success=[{"request_put": put}])
        if not response.succeeded:
            raise Failure("condition_failed", NOT_APPLIED, "the comparison is false")
        return response.header.revision

    async def _range(self, **fields: Any) -> dict[str, Entry]:
        pairs = (await self._call("Range", **fields)).kvs
        return {kv.key.decode(): Entry(kv.value.decode(), kv.mod_revision, kv.version) for kv in pairs}

    @staticmethod
    def _prefix(prefix: str) -> dict[str, bytes]:
        start = prefix.encode()
        return {"key": start or b"\0", "range_end": start[:-1] + bytes([start[-1] + 1]) if start else b"\0"}

    async def get(self, key: str, *, stale: bool = False, revision: int | None = None) -> Entry | None:
        return (await self._range(key=key.encode(), serializable=stale, revision=revision)).get(key)

    async def delete(self, key: str) -> None:
        await self._call("DeleteRange", key=key.encode())

    async def scan(self, prefix: str) -> dict[str, Entry]:
        return await self._range(**self._prefix(prefix))

    async def transact(self, values: Mapping[str, str]) -> int:
        puts = [
            {"request_put": {"key": key.encode(), "value": value.encode()}} for key, value in values.items()
        ]
        return (await self._call("Txn", success=puts)).header.revision

    async def grant(self, ttl_s: int, key: str) -> int:
        return (await self._call("LeaseGrant", TTL=ttl_s)).ID

    async def renew(self, lease: int) -> None:
        if (await self._call("LeaseKeepAlive", ID=lease)).TTL <= 0:
            raise Failure("no_such_lease", NOT_APPLIED, "its TTL is 0")

    async def revoke(self, lease: int) -> None:
        await self._call("LeaseRevoke", ID=lease)

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[int]:
        key = (await self._call("Lock", name=name.encode(), lease=await self.grant(LONG_TTL_S, name))).key
        yield (await self._call("Range", key=key)).kvs[0].create_revision
        await self._call("Unlock", key=key)

    async def waiters(self, name: str) -> int:
        return max(0, len(await self.scan(f"{name}/")) - 1)

    @asynccontextmanager
    async def watch(self, prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
        request: dict[str, Any] = self._prefix(prefix)

        async def stream() -> AsyncIterator[Change | None]:
            async with aclosing(self._stream("Watch", None, create_request=request)) as responses:
                async for response in responses:
                    if response.canceled:
                        raise _etcd_failure(response.cancel_reason or "has been compacted")
                    request.setdefault("start_revision", response.header.revision + 1)
                    yield None
                    for event in response.events:
                        request["start_revision"] = event.kv.mod_revision + 1
                        value = None if event.type == event.DELETE else event.kv.value.decode()
                        yield Change(event.kv.key.decode(), value)

        async with _resuming_watch(stream) as changes:
            yield changes

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()
