"""Everyday tasks over plain HTTP: with the REST API, and with etcd's JSON gateway."""

import json
import time
from base64 import b64decode
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from raftkv.state_machine.store.store import prefix_end
from tools.bench.common.etcd import encode_base64
from tools.bench.workloads.everyday.program import LARGE_KEY, LARGE_VALUE, PREFIX
from tools.bench.workloads.everyday.task import Task, Trial, make_row
from tools.bench.workloads.store import DEADLINE_S
from tools.bench.workloads.table import WorkloadRow


def over_http(action: Callable[[HTTPConnection], object], expected: object = None) -> Task:
    """Return a task that repeats ``action`` on one connection to the leader."""

    async def run(trial: Trial) -> float:
        leader = trial.store.leader
        with closing(HTTPConnection(leader.host, leader.port, DEADLINE_S)) as connection:
            before_s = time.process_time()
            for _ in range(trial.repeats):
                assert action(connection) == expected, "the result is wrong"
            return time.process_time() - before_s

    return run


def _send(connection: HTTPConnection, method: str, path: str, body: bytes | None = None) -> bytes:
    connection.request(method, path, body)
    with connection.getresponse() as response:
        content = response.read()
    assert response.status in (200, 201), content
    return content


def _list(connection: HTTPConnection) -> int:
    path = f"/v1/kv?prefix={PREFIX}&limit=1000"
    pages = [json.loads(_send(connection, "GET", path))]
    while cursor := pages[-1]["cursor"]:
        pages.append(json.loads(_send(connection, "GET", f"{path}&cursor={cursor}")))
    return len({item["key"]: item["value"] for page in pages for item in page["items"]})


def _put_large(connection: HTTPConnection) -> None:
    _send(connection, "PUT", f"/v1/kv/{LARGE_KEY}", LARGE_VALUE)


def _get_large(connection: HTTPConnection) -> bytes:
    return _send(connection, "GET", f"/v1/kv/{LARGE_KEY}")


def _call_gateway(connection: HTTPConnection, method: str, **fields: bytes) -> Any:
    body = json.dumps({name: encode_base64(value) for name, value in fields.items()})
    return json.loads(_send(connection, "POST", f"/v3/kv/{method}", body.encode()))


def _list_etcd(connection: HTTPConnection) -> int:
    start = PREFIX.encode()
    items = _call_gateway(connection, "range", key=start, range_end=prefix_end(start) or b"")["kvs"]
    return len({b64decode(item["key"]): b64decode(item["value"]) for item in items})


def _put_large_etcd(connection: HTTPConnection) -> None:
    _call_gateway(connection, "put", key=LARGE_KEY.encode(), value=LARGE_VALUE)


def _get_large_etcd(connection: HTTPConnection) -> bytes:
    (item,) = _call_gateway(connection, "range", key=LARGE_KEY.encode())["kvs"]
    return b64decode(item["value"])


def make_rows(records: int) -> list[WorkloadRow]:
    return [
        make_row(
            f"HTTP: list {records:,} keys",
            over_http(_list, records),
            over_http(_list_etcd, records),
            repeats=3,
        ),
        make_row("HTTP: put 1 MB", over_http(_put_large), over_http(_put_large_etcd), repeats=20),
        make_row(
            "HTTP: get 1 MB",
            over_http(_get_large, LARGE_VALUE),
            over_http(_get_large_etcd, LARGE_VALUE),
            repeats=100,
        ),
    ]
