"""docs/internals/architecture.md lists the files that a PUT passes through on the leader. Here one is traced.

A file is on the path if one of its functions runs for a PUT, and doesn't run without requests. The followers
have threads of their own, so that what they do isn't counted.
"""

from __future__ import annotations

import ast
import asyncio
import re
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import raftkv
from raftkv import Node, RaftkvError
from raftkv.config import Config
from tests.server.test_embedding import DEADLINE_S, configs
from tests.server.virtual_time import advance, after

PACKAGE = Path(raftkv.__file__).parent
PAGE = PACKAGE.parent / "docs" / "internals" / "architecture.md"
MAX_FILES = 18
MAX_GUIDE_LINES = 150
PUTS = 20
IDLE_MS = 1_000

Function = tuple[str, str, int]  # (file, name, line)


class Tracer:
    """Notes which functions of the package run, on the threads that were started within ``tracing``."""

    def __init__(self) -> None:
        self._seen: dict[Function, None] = {}

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(str(PACKAGE)):
            file = Path(code.co_filename).relative_to(PACKAGE).as_posix()
            self._seen[file, code.co_qualname, code.co_firstlineno] = None

    def take(self) -> dict[Function, None]:
        """Those since the last call, in the order of their first calls."""
        seen, self._seen = self._seen, {}
        return seen

    @contextmanager
    def tracing(self) -> Iterator[None]:
        threading.setprofile(self)
        sys.setprofile(self)
        try:
            yield
        finally:
            sys.setprofile(None)
            threading.setprofile(None)  # type: ignore[arg-type] # as documented


@contextmanager
def follower(config: Config) -> Iterator[None]:
    """A node on a thread of its own."""
    loop = asyncio.new_event_loop()
    node = Node(config)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(node.start(), loop).result(DEADLINE_S)
        yield
    finally:
        asyncio.run_coroutine_threadsafe(node.stop(), loop).result(DEADLINE_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(DEADLINE_S)
        loop.close()


async def lead(node: Node) -> None:
    await node.barrier(timeout=DEADLINE_S)
    async with asyncio.timeout(DEADLINE_S):
        while node.leader != node.id:
            try:
                await node.database.service.transfer(node._config.node_id, after(1_000))
            except RaftkvError:
                await asyncio.sleep(0)


async def idle_functions(tracer: Tracer) -> set[Function]:
    """Those that run again and again without requests: not when a follower catches up, for example."""
    runs: Counter[Function] = Counter()
    for _ in range(5):
        tracer.take()
        await advance(IDLE_MS)
        runs.update(tracer.take().keys())
    return {function for function, times in runs.items() if times > 1}


async def traced_puts(node: Node, tracer: Tracer) -> list[str]:
    """The files that a PUT passes through, in order."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node._config.listen.port)
    last_index, idle = -1, set[Function]()
    while node.status()["last_index"] != last_index:  # the nodes write something of their own at first
        last_index = node.status()["last_index"]
        idle = await idle_functions(tracer)
    puts = []
    for number in range(PUTS):
        head = f"PUT /v1/kv/key{number:03} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n"
        writer.write(head.encode() + b"value")
        assert (await reader.readline()).startswith(b"HTTP/1.1 201")
        while not (await reader.readline()).startswith(b"{"):
            pass
        await advance(20)  # for the leader's own disk, which the majority needn't wait for
        puts.append(tracer.take())
    writer.close()
    functions = dict.fromkeys(function for put in reversed(puts) for function in put if function not in idle)
    # What runs only now and then has other reasons.
    often = [function for function in functions if sum(function in put for put in puts) > 0.7 * PUTS]
    return list(dict.fromkeys(file for file, _, _ in often))


def function_lines(path: Path, name: str) -> list[str]:
    """``name``: ``function`` or ``Class.method``."""
    source = path.read_text()
    found: Any = ast.parse(source)
    for part in name.split("."):
        (found,) = [each for each in found.body if getattr(each, "name", None) == part]
    return source.splitlines()[found.lineno - 1 : found.end_lineno]


def code_of(line: str) -> str:
    return line.partition("  # ")[0].strip()


def test_the_guide_quotes_lines_of_the_code_in_their_order() -> None:
    blocks = re.findall(r"```python\n(.+?)\n```", PAGE.with_name("put.md").read_text(), re.DOTALL)
    quotes = [quote.splitlines() for block in blocks for quote in block.split("\n\n")]
    for heading, *lines in quotes:
        file, name = heading.removeprefix("# ").split(": ")
        remaining = map(code_of, function_lines(PACKAGE / file, name))
        for line in lines:
            assert code_of(line) in remaining, f"docs/internals/put.md: {name} no longer has: {line.strip()}"
    assert 0 < sum(map(len, quotes)) <= MAX_GUIDE_LINES


@pytest.mark.deep
@pytest.mark.interpreted
async def test_the_page_lists_the_files_that_a_put_passes_through(tmp_path: Path) -> None:
    # Traced code is slow, and must not lose leadership for that.
    slow = {"election_timeout_min_ms": 5_000.0, "election_timeout_max_ms": 10_000.0}
    first, *others = configs(tmp_path, 3, **slow)
    tracer = Tracer()
    with ExitStack() as stack:
        for config in others:
            stack.enter_context(follower(config))
        with tracer.tracing():
            async with Node(first) as node:
                await lead(node)
                found = await traced_puts(node, tracer)
    section = PAGE.read_text(encoding="utf-8").partition("## The path of a PUT")[2].partition("\n## ")[0]
    listed = re.findall(r"^\| `([\w/]+\.py)` \|", section, re.MULTILINE)
    assert sorted(found) == sorted(listed), f"a PUT passes through: {', '.join(found)}"
    assert len(listed) <= MAX_FILES
