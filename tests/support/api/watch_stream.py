"""A blocking client that reads a watch event by event."""

import json
from typing import Any

from tests.support.api.client import Headers, encode_http_request
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_compact


class RawWatchStream:
    """A raw watch stream. Each HTTP chunk corresponds to one write by the server."""

    def __init__(self, node: RestNode, query: str = "", headers: Headers = ()) -> None:
        self._socket = node.loop.connect(node.port)
        self._file = self._socket.makefile("rb")
        self._socket.sendall(encode_http_request("GET", f"/v1/watch{query}", headers))
        self.status = int(self._file.readline().split(b" ")[1])
        self.headers: dict[str, str] = {}
        while (line := self._file.readline().decode().strip()) != "":
            name, _, value = line.partition(": ")
            self.headers[name.lower()] = value

    def read_chunk(self) -> bytes:
        """Read the next chunk. Return b"" at the end of the stream."""
        size = int(self._file.readline(), 16)
        data = self._file.read(size)
        assert self._file.read(2) == b"\r\n"
        return data

    def read_events(self) -> list[dict[str, Any]]:
        return [parse_sse_event(text) for text in self.read_chunk().decode().split("\n\n")[:-1]]

    def read_event(self) -> dict[str, Any]:
        """Read the next event, which must be the only one in its chunk."""
        (event,) = self.read_events()
        return event

    def is_closed(self) -> bool:
        return self._file.peek(1) == b""

    def close(self) -> None:
        self._file.close()
        self._socket.close()


def parse_sse_event(text: str) -> dict[str, Any]:
    fields = dict(line.split(": ", 1) for line in text.split("\n"))
    return {"event": fields["event"], "id": fields.get("id"), **json.loads(fields["data"])}


def compact(node: RestNode, loop: MemoryLoop, revision: int) -> None:
    loop.run(node.service.propose(encode_compact(revision)))
