"""Requests are recognized correctly, however their bytes are split into packets."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from itertools import accumulate, pairwise
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp.http_parser import HttpRequestParser
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.http.connection import RequestBoundary
from tests.scale import examples

GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
PUT = b"PUT /a HTTP/1.1\r\nHost: x\r\n"
REQUESTS = [
    GET,
    b"\r\n" + GET,
    PUT + b"Content-Length: 3\r\n\r\nabc",
    PUT + b"Content-Length: 0\r\n\r\n",
    PUT + b"Content-Length: %d\r\n\r\n%s" % (len(GET), GET),  # within a body, it is none
    PUT + b"Content-Length: %d\r\n\r\n\r\n\r\n%s" % (len(GET) + 4, GET),
    PUT + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    PUT + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(GET), GET),
]


@pytest.fixture(scope="module")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


def parser(loop: asyncio.AbstractEventLoop) -> Any:
    return HttpRequestParser(Mock(_reading_paused=False), loop, 2**16, auto_decompress=False)


def followed(loop: asyncio.AbstractEventLoop, pieces: list[bytes]) -> list[int]:
    """How many bytes had come each time that a request seemed to begin."""
    edge, reader, found, came = RequestBoundary(), parser(loop), [], 0
    for piece in pieces:
        messages = reader.feed_data(piece)[0]
        edge.pass_over(piece, messages)
        for _ in messages:
            reader.message_consumed()
        came += len(piece)
        if edge.is_here:
            found.append(came)
    return found


@pytest.mark.deep
@examples(300)
@given(st.lists(st.sampled_from(REQUESTS), min_size=1, max_size=6), st.data())
def test_no_request_begins_within_another(
    loop: asyncio.AbstractEventLoop, requests: list[bytes], data: st.DataObject
) -> None:
    whole = b"".join(requests)
    edges = list(accumulate(map(len, requests)))
    likely = edges + [found.end() for found in re.finditer(rb"\r\n\r\n", whole)]
    near = st.builds(int.__add__, st.sampled_from(likely), st.integers(-3, 3))
    cuts = data.draw(st.sets((near | st.integers(1, len(whole))).filter(range(len(whole)).count), max_size=8))
    ends = sorted({0, len(whole), *cuts})
    pieces = [whole[start:end] for start, end in pairwise(ends)]
    assert set(followed(loop, pieces)) <= set(edges)


def test_it_is_seen_after_each_request_that_comes_alone(loop: asyncio.AbstractEventLoop) -> None:
    """... its body may come later, and in pieces."""
    put = REQUESTS[2]
    pieces = [GET, put, put[:-3], put[-3:], put[:-3], put[-3:-1], put[-1:], GET, GET + GET, GET]
    ends = list(accumulate(map(len, pieces)))
    assert followed(loop, pieces) == [ends[i] for i in (0, 1, 3, 6, 7)]


def test_a_connect_has_no_body_whatever_it_says(loop: asyncio.AbstractEventLoop) -> None:
    """Its length would be counted from what comes next."""
    connect = b"CONNECT a:80 HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n"
    assert followed(loop, [GET, connect, GET[:14], GET[14:]]) == [len(GET)]
