"""A node that gives prepared responses, to test how clients react. In unit tests, it listens in memory."""

from __future__ import annotations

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
class Answer:
    document: Mapping[str, Any]
    status: int = 200
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict)
    is_from_node: bool = True


@dataclass(frozen=True)
class Stream:
    """Server-sent events; ``ends``: the connection breaks after them, else it stays."""

    text: str
    ends: bool = True


@dataclass(frozen=True)
class Slow:
    """``answer``, after ``head_s`` of virtual time. Its body comes in ten pieces, which take ``body_s``."""

    answer: Answer
    head_s: float = 0.0
    body_s: float = 0.0


LOST = "lost"  # the connection is closed without an answer
HANGS = "hangs"  # until the client gives up

Step = Answer | Slow | Stream | str


def foreign(status: int) -> Answer:
    """The response of a proxy or another server. It is JSON, as a node's would be."""
    return Answer({}, status, is_from_node=False)


def problem(status: int, code: str, outcome: str = "not_applied", **extra: Any) -> Answer:
    document = {"status": status, "code": code, "detail": f"it is {code}", "outcome": outcome, **extra}
    return Answer(document, status, "application/problem+json")


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes


@dataclass
class Stub:
    """``script`` is what it answers, in turn; the last step from then on. ``/v1/cluster`` and ``/v1/shards``
    are apart. With a ``cluster`` of its own, it refuses requests for another one, as nodes do.
    """

    script: list[Step] = field(default_factory=list)
    members: list[str] = field(default_factory=list)
    leader: str = ""
    shards: Mapping[str, Any] = field(default_factory=dict)
    is_node: bool = True  # else its members are those of another program
    lists_shards: bool = True  # else the script answers /v1/shards
    requests: list[Request] = field(default_factory=list)
    asked: list[str] = field(default_factory=list)  # the paths of other requests
    _runner: web.ServerRunner | None = None
    url: str = ""
    cluster: str = ""
    previous: Sequence[str] = ()  # clusters that it came out of

    async def __aenter__(self) -> Self:
        self._runner = web.ServerRunner(web.Server(self._handle), shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        if self._runner is not None:
            runner, self._runner = self._runner, None
            await runner.cleanup()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/v1/cluster" or (request.path == "/v1/shards" and self.lists_shards):
            self.asked.append(request.path)
            members = {"members": [{"url": url} for url in self.members], "leader_url": self.leader or None}
            return web.Response(
                body=msgspec.json.encode(members if request.path == "/v1/cluster" else self.shards),
                headers={"Raftkv-Cluster": ""} if self.is_node else {},
            )
        if request.headers.get("Raftkv-Cluster", self.cluster) != self.cluster:
            refusal = {"cluster_id": self.cluster, "previous_cluster_ids": self.previous}
            return self._response(problem(421, "wrong_cluster", **refusal))
        body = await request.read()
        self.requests.append(
            Request(request.method, request.path, dict(request.query), dict(request.headers), body)
        )
        step = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        match step:
            case Answer():
                return self._response(step)
            case Slow():
                return await _slowly(request, step)
            case Stream(text, ends):
                return await _streamed(request, text, ends, {"Raftkv-Cluster": self.cluster})
            case "hangs":
                await asyncio.Event().wait()
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    def _response(self, answer: Answer) -> web.Response:
        headers = {"Content-Type": answer.content_type, **answer.headers}
        if answer.is_from_node:
            headers["Raftkv-Cluster"] = self.cluster or headers.get("Raftkv-Cluster", "")
        return web.Response(body=msgspec.json.encode(answer.document), status=answer.status, headers=headers)


async def _slowly(request: web.BaseRequest, slow: Slow) -> web.StreamResponse:
    await advance(slow.head_s * 1000)
    response = web.StreamResponse(
        status=slow.answer.status, headers={"Content-Type": slow.answer.content_type, "Raftkv-Cluster": ""}
    )
    body = msgspec.json.encode(slow.answer.document)
    with suppress(ConnectionError):
        await response.prepare(request)
        for piece in range(10):
            await response.write(body[len(body) * piece // 10 : len(body) * (piece + 1) // 10])
            if slow.body_s:
                await advance(slow.body_s * 100)
    return response


async def _streamed(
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
