"""Tests that OpenTelemetry's standard instrumentations trace the requests of both clients."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Any

import pytest
from opentelemetry.instrumentation.aiohttp_client import AioHttpClientInstrumentor
from opentelemetry.instrumentation.urllib3 import URLLib3Instrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import NonRecordingSpan, SpanContext, use_span

from raftkv import AsyncClient, Client
from tests.support.api.node import RestNode
from tests.support.client.relay import ClientRelay
from tests.support.client.stub import CONNECTION_LOST, StubNode, StubResponse
from tools.harness.waiting import DEADLINE_S


@pytest.fixture
def provider() -> Iterator[TracerProvider]:
    provider = TracerProvider()
    instrumentors = (URLLib3Instrumentor(), AioHttpClientInstrumentor())
    for instrumentor in instrumentors:
        instrumentor.instrument(tracer_provider=provider)
    yield provider
    for instrumentor in instrumentors:
        instrumentor.uninstrument()


async def with_asyncio(url: str, **options: Any) -> None:
    async with AsyncClient(url, **options) as client:
        await client.put("k", "pr1vate")


async def blocking(url: str, **options: Any) -> None:
    with Client(url, **options) as client:
        await asyncio.to_thread(client.put, "k", "pr1vate")


@pytest.mark.parametrize("put", [with_asyncio, blocking])
async def test_each_attempt_is_child_span_of_caller_and_contains_no_secrets(
    provider: TracerProvider, put: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "opentelemetry")
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    async with StubNode(
        [CONNECTION_LOST, StubResponse({"revision": 1, "version": 1, "created": True})]
    ) as node:
        with provider.get_tracer("test").start_as_current_span("work"):
            await put(node.url, timeout=DEADLINE_S, learn=False, token="t0ps3cret")
    *attempts, work = spans = exporter.get_finished_spans()
    assert [(span.name, span.parent, span.status.is_ok) for span in attempts] == [
        ("PUT", work.context, False),
        ("PUT", work.context, True),
    ]
    for span, request in zip(attempts, node.requests, strict=True):
        assert f"{span.context.span_id:016x}" in request.headers["traceparent"]
        assert f"{node.url}/v1/kv/k" in span.to_json()
    assert not [span for span in spans for secret in ("t0ps3cret", "pr1vate") if secret in span.to_json()]
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_sampled_calls_get_spans_even_when_websocket_is_open(
    provider: TracerProvider, node: RestNode, is_blocking: bool
) -> None:
    exporter = InMemorySpanExporter()
    keys = [f"k{number}" for number in range(10)]
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    async def work(key: str) -> None:
        with provider.get_tracer("test").start_as_current_span(key):
            await (asyncio.to_thread(threads.put, key, "v") if is_blocking else tasks.put(key, "v"))

    async def get() -> None:
        await (asyncio.to_thread(threads.get, "k") if is_blocking else tasks.get("k"))

    async with (
        ClientRelay(node.port) as relay,
        AsyncClient(relay.url, timeout=DEADLINE_S, learn=False) as tasks,
    ):
        with Client(relay.url, timeout=DEADLINE_S, learn=False) as threads:
            # The calls of a trace that isn't sampled use a WebSocket.
            with use_span(NonRecordingSpan(SpanContext(1, 1, is_remote=True))):
                await relay.warm_up(get)
            await asyncio.gather(*map(work, keys))
    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}
    assert sorted(names[span.parent.span_id] for span in spans if span.name == "PUT" and span.parent) == keys
