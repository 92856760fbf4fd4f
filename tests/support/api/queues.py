"""Uses the routes of one queue as a script with curl does."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import Any

from tests.support.api.client import Connection, Reply, request_bytes
from tests.support.api.groups import JSON, Sent
from tests.support.api.node import RestNode
from tests.support.virtual_time import advance


@dataclass(frozen=True)
class Curl:
    """A ``route`` is a method and what follows the queue's path, such as ``POST /take?wait=1s``."""

    node: RestNode
    name: str = "k"
    headers: tuple[tuple[str, str], ...] = ()

    def once(self, idempotency_key: str) -> Curl:
        return replace(self, headers=(*self.headers, ("Idempotency-Key", idempotency_key)))

    def send(self, route: str, **body: Any) -> Sent:
        """Send a request on a new connection. Its path may also be a whole one."""
        method, _, path = route.partition(" ")
        target = path if path.startswith("/v1/") else f"/v1/queues/{self.name}{path}"
        data = json.dumps({name.rstrip("_"): each for name, each in body.items()}).encode() if body else None
        connection = Connection(self.node)
        connection.send(request_bytes(method, target, [*JSON, *self.headers], data))
        return Sent(connection, method)

    def ask(self, route: str, **body: Any) -> Reply:
        return self.send(route, **body).reply()

    def do(self, route: str, **body: Any) -> Any:
        """Return the document of a request that must succeed."""
        reply = self.ask(route, **body)
        assert reply.status in (200, 201), reply
        return reply.json

    def refusal(self, route: str, **body: Any) -> str | None:
        """Return the code of the error, or None if the request succeeds."""
        code: str | None = self.ask(route, **body).json.get("code")
        return code

    def put(self, *ids: str, **fields: Any) -> None:
        self.do("POST /jobs", jobs=[{"id": each, "value": "v"} | fields for each in ids])

    def take(self, **fields: Any) -> Any:
        return self.do("POST /take", **({} if "lease" in fields else {"ttl": "1h"}), **fields)["job"]

    def waiter(self, wait: str = "1h") -> Sent:
        """Send a request for a job, and let it begin to wait."""
        sent = self.send(f"POST /take?wait={wait}", ttl="1h")
        self.node.run(advance(10))
        return sent

    def work_off(self) -> list[str]:
        """Take and acknowledge all jobs that are due, and return their ids."""
        ids = []
        while (job := self.take()) is not None:
            ids.append(job["id"])
            self.do("POST /ack", receipt=job["receipt"])
        return ids

    def counts(self) -> dict[str, int]:
        """Return the number of jobs in each state that has some."""
        stats = self.do("GET")
        return {state: stats[state] for state in ("waiting", "delayed", "running", "dead") if stats[state]}
