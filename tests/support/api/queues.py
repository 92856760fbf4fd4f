"""A client that calls one queue's REST routes directly, as a curl script would."""

import json
from dataclasses import dataclass, replace
from typing import Any

from tests.support.api.client import Connection, Reply, encode_http_request
from tests.support.api.groups import JSON, InFlightRequest
from tests.support.api.node import RestNode
from tests.support.virtual_time import advance


@dataclass(frozen=True)
class RestQueueClient:
    """A queue client. A ``route`` is a method and a path relative to the queue: ``POST /take?wait=1s``."""

    node: RestNode
    name: str = "k"
    headers: tuple[tuple[str, str], ...] = ()

    def with_idempotency_key(self, idempotency_key: str) -> RestQueueClient:
        return replace(self, headers=(*self.headers, ("Idempotency-Key", idempotency_key)))

    def send(self, route: str, **body: Any) -> InFlightRequest:
        """Send a request on a new connection. A path that starts with ``/v1/`` is absolute."""
        method, _, path = route.partition(" ")
        target = path if path.startswith("/v1/") else f"/v1/queues/{self.name}{path}"
        data = (
            json.dumps({name.rstrip("_"): value for name, value in body.items()}).encode() if body else None
        )
        connection = Connection(self.node)
        connection.send(encode_http_request(method, target, [*JSON, *self.headers], data))
        return InFlightRequest(connection, method)

    def request(self, route: str, **body: Any) -> Reply:
        return self.send(route, **body).read_response()

    def request_ok(self, route: str, **body: Any) -> Any:
        """Send a request, assert that it succeeds, and return the JSON response."""
        reply = self.request(route, **body)
        assert reply.status in (200, 201), reply
        return reply.json

    def request_error_code(self, route: str, **body: Any) -> str | None:
        """Send a request, and return its error code, or None if it succeeds."""
        code: str | None = self.request(route, **body).json.get("code")
        return code

    def put(self, *ids: str, **fields: Any) -> None:
        self.request_ok("POST /jobs", jobs=[{"id": job_id, "value": "v"} | fields for job_id in ids])

    def take(self, **fields: Any) -> Any:
        return self.request_ok("POST /take", **({} if "lease" in fields else {"ttl": "1h"}), **fields)["job"]

    def start_long_poll(self, wait: str = "1h") -> InFlightRequest:
        """Start a long poll for a job, and give the server time to begin waiting."""
        request = self.send(f"POST /take?wait={wait}", ttl="1h")
        self.node.run(advance(10))
        return request

    def drain(self) -> list[str]:
        """Take and acknowledge all jobs that are due, and return their ids."""
        ids = []
        while (job := self.take()) is not None:
            ids.append(job["id"])
            self.request_ok("POST /ack", receipt=job["receipt"])
        return ids

    def counts(self) -> dict[str, int]:
        """Return the number of jobs by state, omitting empty states."""
        stats = self.request_ok("GET")
        return {state: stats[state] for state in ("waiting", "delayed", "running", "dead") if stats[state]}

    def take_batch(self, count: int) -> dict[str, Any]:
        """Take jobs with one lease, and return the body that acknowledges them all and takes the next."""
        first = self.take()
        also = [self.take(lease=first["lease"])["receipt"] for _ in range(count - 1)]
        return {"receipt": first["receipt"], "also": also, "next": {"lease": first["lease"]}}
