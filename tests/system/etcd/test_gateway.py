"""Tests that the JSON gateway's responses match those of etcd 3.5 byte for byte.

The exceptions are IDs, and the wording of errors that come from Go's JSON decoder.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.etcd.servers import GatewayClient, encode_body, run_etcd, run_raftkv, strip_ids
from tests.support.etcd.workload import EtcdWorkload
from tools.harness.waiting import DEADLINE_S

Pair = tuple[GatewayClient, GatewayClient]
ALL = {"key": b"\0", "range_end": b"\0"}
PUT = {"request_put": {"key": b"a"}}
LEADER = {"name": b"e", "key": b"e/4b", "rev": 2, "lease": 75}
# The spellings that only etcd 3.6 accepts are in tests/unit/features/etcd/test_etcd_36.py.
ODD_VALUES = {
    "limit": '" 1"|null|1.5|1e-1|""|"x"|"1x"|true|[]|{}|9223372036854775808|"-1"',
    "sort_order": '"2"|"descend"|"DESCEND"|2|9|1.5',
    "keysOnly": '"true"|1|true|null',
    "range_end": '[98]|[256]|"Y\\ng=="|"Yg="|"!w=="|"Yg==Yg=="|"Y"|5|"YWJjZ"',
    "Limit": '"x"',
}
GO_DECODER_ERROR = re.compile(
    "json: cannot|invalid character|unexpected (EOF|end)|illegal base64|unknown value"
)
REQUESTS: list[tuple[Any, ...]] = [
    ("lease/grant", {"ID": 75, "TTL": 1000}),
    ("election/leader", {"name": b"e"}),
    *[("election/campaign", {"name": b"e", "lease": 75, "value": value}) for value in (b"1", b"1")],
    ("election/proclaim", {"leader": LEADER, "value": b"3"}),
    ("election/leader", {"name": b"e"}),
    *[(f"election/{step}", body) for body in ({}, {"leader": LEADER}) for step in ("resign", "proclaim")],
    *[("lock/lock", {"name": b"l", "lease": lease}) for lease in (75, 75, 76)],
    ("lock/unlock", {"key": b"l/4b"}),
    ("kv/put", {"key": b"a", "value": b"1"}),
    *[
        ("kv/range", f'{{"key":"YQ==","{name}":{value}}}')
        for name, values in ODD_VALUES.items()
        for value in values.split("|")
    ],
    *[
        ("kv/range", text)
        for text in ("", "{", "[]", "null", "nope", "x", "{x}", '{"a" 1}', '{"key":"YQ=="} x')
    ],
    *[(f"kv/{name}", {}) for name in ("put", "deleterange", "txn")],
    *[("kv/txn", {"success": operations}) for operations in ([{}], [PUT, PUT], [PUT] * 5001, 1)],
    ("kv/txn", {"success": [{"request_txn": {"success": [PUT], "failure": [PUT]}}]}),
    *[
        ("kv/txn", {"compare": [comparison]})
        for comparison in ({}, {"key": b"a", "target": 9}, {"key": b"a", "result": 9})
    ],
    *[("kv/put", {"key": b"large", "value": bytes(size)}) for size in (1_500_000, 1_600_000, 2_200_000)],
    ("kv/txn", {"success": [{"request_txn": {"success": [{"request_range": ALL}] * 2}}, PUT]}),
    *[
        ("lease/grant", {"ID": 80 + number, "TTL": ttl})
        for number, ttl in enumerate((9_000_000_000, 9_000_000_001))
    ],
    ("kv/lease/leases", {}),
    *[("lease/grant", {"ID": 90 + ttl, "TTL": ttl}) for ttl in (-1, 0, 1)],
    ("lease/keepalive", '{"ID":75} {"ID":"1"}\n{"ID":75}'),
    ("lease/timetolive", {"ID": 1}),
    ("watch", '{"create_request":{"key":"Y"}}'),
    ("maintenance/defragment", {}),
    ("/health", "", "GET"),
    *[
        request
        for action in ("ACTIVATE", "GET", "DEACTIVATE", "DEACTIVATE")
        for request in (
            ("maintenance/alarm", {"action": action, "alarm": "NOSPACE", "memberID": 5}),
            ("kv/put", {"key": b"a"}),
            ("kv/txn", {"success": [PUT]}),
            ("kv/deleterange", {"key": b"a"}),
            ("lease/grant", {"ID": 75}),
            ("/health", "", "GET"),
        )
    ],
    *[(f"cluster/member/{name}", {"ID": 1}) for name in ("add", "remove", "promote")],
    *[
        (f"auth/{name}", {})
        for name in ("status", "authenticate", "enable", "user/list", "user/add", "role/add")
    ],
    *[("kv/range", "", method) for method in ("GET", "PUT", "HEAD", "OPTIONS")],
    *[
        (path, {"key": b"a"})
        for path in ("/version", "kv/range/", "kv/nothing", "/v3beta/kv/range", "/v3", "kv//range")
    ],
]


@pytest.fixture
def both(tmp_path: Path) -> Iterator[Pair]:
    with run_raftkv(tmp_path / "raftkv") as ours, run_etcd(tmp_path / "etcd") as theirs:
        yield ours, theirs


def is_same_response(ours: tuple[int, str], theirs: tuple[int, str]) -> bool:
    def without_wording(body: str) -> Any:
        return json.loads(
            body,
            object_hook=lambda fields: {
                name: bool(value) if isinstance(value, str) and name in ("error", "message") else value
                for name, value in fields.items()
            },
        )

    if GO_DECODER_ERROR.search(theirs[1]):
        return (ours[0], without_wording(ours[1])) == (theirs[0], without_wording(theirs[1]))
    return ours == theirs


def test_malformed_and_edge_case_requests_get_same_responses_as_etcd(both: Pair) -> None:
    results = [(request, *(server.send(*request) for server in both)) for request in REQUESTS]
    different = [
        str(part)[:300] for result in results if not is_same_response(*result[1:]) for part in result
    ]
    assert not different, "\n".join(different)


@pytest.mark.deep
@pytest.mark.parametrize("seed", [1, 2])
def test_random_json_requests_get_same_responses_and_hashes_as_etcd(both: Pair, seed: int) -> None:
    workload = EtcdWorkload(seed)
    for step in range(1500):
        request = workload.request()
        ours, theirs = (server.send(*request) for server in both)
        assert ours == theirs, request
        workload.revision = max([workload.revision, *map(int, re.findall(r'"revision":"(\d+)', ours[1]))])
        if step % 100 == 0:
            assert both[0].hash() == both[1].hash()


async def test_websocket_watch_sends_same_messages_as_etcd(both: Pair) -> None:
    def create(**fields: Any) -> tuple[str, Any]:
        return "", {"create_request": fields}

    steps = [  # with the number of messages that each causes
        (create(key=b"a", prev_kv=True), 1),
        (create(key=b"b", range_end=b"c", watch_id=1, filters=["NOPUT"]), 1),
        (create(key=b"x", watch_id=1), 1),
        (create(key=b"b", range_end=b"a"), 1),
        (create(key=b"z", start_revision=5), 1),
        (("kv/put", {"key": b"a"}), 1),
        (("kv/txn", {"success": [{"request_put": {"key": key}} for key in (b"z", b"b2", b"a", b"b1")]}), 1),
        (("kv/deleterange", ALL), 2),
        (("kv/put", {"key": b"z"}), 1),
        (("", {"cancel_request": {"watch_id": 9}}), 0),
        (("", {"cancel_request": {}}), 1),
        (("", {"progress_request": {}}), 1),
        (create(**ALL, start_revision=1, prev_kv=True), 2),
        (("kv/compaction", {"revision": 3, "physical": True}), 0),
        (create(**ALL, start_revision=3, prev_kv=True), 2),
        (create(**ALL, start_revision=2), 2),
    ]

    async def messages(server: GatewayClient) -> list[list[str]]:
        received = []
        async with aiohttp.ClientSession() as session, session.ws_connect(f"{server.url}/v3/watch") as socket:
            for (path, body), count in steps:
                server.call(path, **body) if path else await socket.send_str(encode_body(body).decode())
                received.append(
                    sorted([strip_ids(await socket.receive_str(timeout=DEADLINE_S)) for _ in range(count)])
                )
        return received

    assert await messages(both[0]) == await messages(both[1])


def test_multiple_watch_requests_in_single_body_get_same_chunks_as_etcd(both: Pair) -> None:
    body = '{"create_request":{"key":"YQ==","x":"}\\""}}\n{"create_request":{"key":"Yg=="}}'
    body += ' {"cancel_request":{}}'

    def lines(server: GatewayClient) -> list[str]:
        with server.open("watch", body) as response:
            chunks = [response.read1() for _ in range(3)]
            server.call("kv/put", key=b"b")
            return [strip_ids(chunk.decode()) for chunk in (*chunks, response.read1())]

    assert lines(both[0]) == lines(both[1])
