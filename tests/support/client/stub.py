"""A stub node with scripted responses, to test how clients react. In unit tests, it listens in memory."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Self

import msgspec
from aiohttp import web

from tests.support.virtual_time import advance, settle


@dataclass(frozen=True)
class StubResponse:
    document: Mapping[str, Any]
    status: int = 200
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict)
    is_from_node: bool = True


@dataclass(frozen=True)
class StubStream:
    """A stream of server-sent events. The connection then breaks if ``ends`` is true, or else stays open."""

    text: str
    ends: bool = True


@dataclass(frozen=True)
class SlowResponse:
    """A response delayed by ``head_s`` of virtual time, whose body arrives in ten chunks over ``body_s``."""

    response: StubResponse
    head_s: float = 0.0
    body_s: float = 0.0


CONNECTION_LOST = "lost"  # the connection closes without a response
HANGS = "hangs"  # no response until the client disconnects

ScriptStep = StubResponse | SlowResponse | StubStream | str


def make_proxy_response(status: int) -> StubResponse:
    """Build a response from a proxy or another server. Its body is JSON, like a node's."""
    return StubResponse({}, status, is_from_node=False)


def make_problem(status: int, code: str, outcome: str = "not_applied", **extra: Any) -> StubResponse:
    document = {"status": status, "code": code, "detail": f"it is {code}", "outcome": outcome, **extra}
    return StubResponse(document, status, "application/problem+json")


@dataclass(frozen=True)
class RecordedRequest:
    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes


@dataclass
class StubNode:
    """A node that responds with the steps of ``script`` in order, and then repeats the last step.

    ``/v1/cluster``, ``/v1/shards`` and the check of a discovered address bypass the script. If ``cluster`` is
    set, the stub rejects requests for other clusters, as real nodes do.
    """

    script: list[ScriptStep] = field(default_factory=list)
    members: list[str] = field(default_factory=list)
    leader: str = ""
    shards: Mapping[str, Any] = field(default_factory=dict)
    is_node: bool = True  # if false, discovery responses lack the Raftkv-Cluster header
    lists_shards: bool = True  # if false, the script handles /v1/shards
    requests: list[RecordedRequest] = field(default_factory=list)
    discovery_paths: list[str] = field(default_factory=list)  # paths of the discovery requests
    address_checks: list[Mapping[str, str]] = field(default_factory=list)  # the headers of each check
    _runner: web.ServerRunner | None = None
    url: str = ""
    cluster: str = ""
    previous_cluster_ids: Sequence[str] = ()  # IDs of this cluster's predecessors

    async def __aenter__(self) -> Self:
        self._runner = web.ServerRunner(web.Server(self._handle), shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        if self._runner is not None:
            runner, self._runner = self._runner, None
            await runner.cleanup()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/livez" and "Prefer" not in request.headers:
            self.address_checks.append(dict(request.headers))
            return self._build_response(StubResponse({"status": "ok"}, is_from_node=self.is_node))
        if request.path == "/v1/cluster" or (request.path == "/v1/shards" and self.lists_shards):
            self.discovery_paths.append(request.path)
            members = {"members": [{"url": url} for url in self.members], "leader_url": self.leader or None}
            return web.Response(
                body=msgspec.json.encode(members if request.path == "/v1/cluster" else self.shards),
                headers={"Raftkv-Cluster": self.cluster} if self.is_node else {},
            )
        if request.headers.get("Raftkv-Cluster", self.cluster) != self.cluster:
            details = {"cluster_id": self.cluster, "previous_cluster_ids": self.previous_cluster_ids}
            return self._build_response(make_problem(421, "wrong_cluster", **details))
        body = await request.read()
        self.requests.append(
            RecordedRequest(request.method, request.path, dict(request.query), dict(request.headers), body)
        )
        step = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        match step:
            case StubResponse():
                return self._build_response(step)
            case SlowResponse():
                return await _respond_slowly(request, step)
            case StubStream(text, ends):
                return await _stream_events(request, text, ends, {"Raftkv-Cluster": self.cluster})
            case "hangs":
                await asyncio.Event().wait()
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    def _build_response(self, response: StubResponse) -> web.Response:
        headers = {"Content-Type": response.content_type, **response.headers}
        if response.is_from_node:
            headers["Raftkv-Cluster"] = self.cluster or headers.get("Raftkv-Cluster", "")
        return web.Response(
            body=msgspec.json.encode(response.document), status=response.status, headers=headers
        )


async def _respond_slowly(request: web.BaseRequest, slow: SlowResponse) -> web.StreamResponse:
    await advance(slow.head_s * 1000)
    response = web.StreamResponse(
        status=slow.response.status,
        headers={"Content-Type": slow.response.content_type, "Raftkv-Cluster": ""},
    )
    body = msgspec.json.encode(slow.response.document)
    with suppress(ConnectionError):
        await response.prepare(request)
        for index in range(10):
            await response.write(body[len(body) * index // 10 : len(body) * (index + 1) // 10])
            if slow.body_s:
                await advance(slow.body_s * 100)
    return response


async def _stream_events(
    request: web.BaseRequest, text: str, ends: bool, headers: Mapping[str, str]
) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", **headers})
    await response.prepare(request)
    await response.write(text.encode())
    if not ends:
        await asyncio.Event().wait()
    await settle()  # when a connection breaks, aiohttp drops what its client hasn't read yet
    assert request.transport is not None
    request.transport.close()
    return response
