"""Tests for the audit log: record contents, omission of secrets, and lost records."""

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.api import audit
from raftkv.api.audit import AuditLog, AuditRecord
from tests.support.api.accounts import PASSWORD, ROOT_TOKEN, basic, bearer, create_accounts
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import RawWatchStream
from tests.support.logs import capture_logs
from tests.support.virtual_time import MemoryLoop

VALUE = b"secret value"


@pytest.fixture
def node(loop: MemoryLoop, tmp_path: Path) -> Iterator[RestNode]:
    node = RestNode(loop, root_token=ROOT_TOKEN, audit_log=tmp_path / "audit.log")
    yield node
    node.close()


@pytest.fixture
def records(node: RestNode, tmp_path: Path) -> Callable[[], list[dict[str, Any]]]:
    """A function that closes the audit log and returns its records."""

    def read() -> list[dict[str, Any]]:
        assert node._audit is not None
        node.run(node._audit.close())
        return [json.loads(line) for line in (tmp_path / "audit.log").read_text().splitlines()]

    return read


def test_audit_record_includes_request_duration(
    node: RestNode, records: Callable[[], list[dict[str, Any]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "perf_counter", lambda: time.perf_counter() + 3600)
    with Connection(node) as client:
        client.request("PUT", "/v1/kv/k", bearer(ROOT_TOKEN), VALUE)
        client.request("POST", "/v3/kv/range", bearer(ROOT_TOKEN), b'{"key": "aw=="}')
    assert [record["duration_ms"] // 3_600_000 for record in records()] == [1] * 2


@pytest.mark.parametrize("tilde", ["~", "%7E"])
def test_token_that_is_sent_instead_of_its_id_is_redacted(
    node: RestNode, records: Callable[[], list[dict[str, Any]]], tilde: str
) -> None:
    path = f"/v1/tokens/raftkv~shop~5f0c1a2b3c4d~{'s' * 43}".replace("~", tilde)
    with Connection(node) as client:
        assert client.request("DELETE", path, bearer(ROOT_TOKEN)).status == 400
    (record,) = records()
    assert record["path"].endswith("REDACTED")
    assert "sss" not in json.dumps(record)


@pytest.mark.slow
def test_audit_log_records_user_method_path_and_status_without_secrets(
    node: RestNode, records: Callable[[], list[dict[str, Any]]]
) -> None:
    accounts = create_accounts(node)
    writer = accounts.headers["writer"]
    admin = accounts.headers["admin"]
    body = json.dumps(
        {"ops": [{"put": {"key": "k", "value": VALUE.decode()}}, {"get": {"key": "a"}}]}
    ).encode()
    with Connection(node) as client:
        for _ in range(3):
            assert client.request("PUT", "/v1/kv/k", writer, VALUE).status < 300
        assert client.request("PUT", "/v1/kv/x%2Fy", writer, VALUE).status == 403
        assert client.request("PUT", "/v1/named/kv/-?name=%2Fx+y", writer, VALUE).status == 403
        assert client.request("GET", "/v1/kv/k", bearer("wrong secret")).status == 401
        assert client.request("GET", "/v1/kv?prefix=a&limit=5", basic("admin", PASSWORD)).status == 200
        assert client.request("GET", "/v1/kv?password=secret", admin).status == 400
        assert client.request("POST", "/v1/batch", admin, body).status == 200
        assert client.request("PUT", "/v1/users/ada", admin, b'{"password": "very secret"}').status == 201
        assert client.request("POST", "/v1/tokens", admin, b'{"user": "ada"}').status == 201
        assert client.request("GET", "/livez").status == 200
        stream = RawWatchStream(node, "?key=k", admin)
        assert stream.read_event()["event"] == "progress"
    logged = records()
    stream.close()
    assert [
        (record["user"], record["method"], record["path"], record["status"], record["code"])
        for record in logged
    ] == [
        *[("writer", "PUT", "/v1/kv/k", status, None) for status in (201, 200, 200)],
        ("writer", "PUT", "/v1/kv/x%2Fy", 403, "permission_denied"),
        ("writer", "PUT", "/v1/kv//x%20y", 403, "permission_denied"),
        (None, "GET", "/v1/kv/k", 401, "unauthenticated"),
        ("admin", "GET", "/v1/kv", 200, None),
        ("admin", "GET", "/v1/kv", 400, "bad_request"),
        ("admin", "POST", "/v1/batch", 200, None),
        ("admin", "PUT", "/v1/users/ada", 201, None),
        ("admin", "POST", "/v1/tokens", 201, None),
        ("admin", "GET", "/v1/watch", 200, None),
    ]
    assert [record["query"] for record in logged if record["query"]] == ["prefix=a&limit=5", "key=k"]
    (batch,) = (record for record in logged if "operations" in record)
    assert (batch["operations"], batch["more_operations"]) == (["write:k", "read:a"], 0)
    assert logged[0]["credential"].startswith("token writer~")
    assert {(record["node"], record["client"]) for record in logged} == {("n1", "127.0.0.1")}
    text = json.dumps(logged)
    assert "secret" not in text
    assert not any(headers[0][1].split()[1] in text for headers in accounts.headers.values())
    assert "raftkv~" not in text


async def test_flood_of_unauthenticated_requests_keeps_log_small_and_counts_dropped_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.monotonic", lambda: 7.0)
    file = tmp_path / "audit.log"
    log = AuditLog(file, "n1")
    for _ in range(1000):
        log.write(AuditRecord("", "GET", "/" + "x" * 30_000), 401)
    await log.close()
    assert file.stat().st_size < 60_000
    assert json.loads(file.read_text().splitlines()[-1]) == {"node": "n1", "lost_records": 900}


async def test_unwritable_audit_log_drops_records_and_reports_count_after_recovery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "_MAX_BUFFERED_BYTES", 1_000)
    file = tmp_path / "logs" / "audit.log"
    log = AuditLog(file, "n1")
    with pytest.raises(OSError, match="No such file"):
        log.check_writable()

    def write(count: int) -> None:
        for index in range(count):
            log.write(AuditRecord("", "GET", f"/{index}"), 200)

    with capture_logs() as lines:
        write(20)
        assert log._flush_task is not None
        await log._flush_task
    assert [line["event"] for line in lines] == ["Audit records lost"]
    file.parent.mkdir()
    write(1)
    await log.close()
    record, lost = map(json.loads, file.read_text().splitlines())
    assert record["path"] == "/0"
    assert lost == {"node": "n1", "lost_records": 20}
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_etcd_calls_are_audited_with_identifiers_but_no_passwords_or_values(
    node: RestNode, records: Callable[[], list[dict[str, Any]]]
) -> None:
    calls = [
        ("auth/role/add", {"name": "r"}, "name=r"),
        ("auth/role/grant", {"name": "r", "perm": {"permType": 1, "key": "aw=="}}, "name=r&permType=1&key=k"),
        ("auth/role/revoke", {"role": "r", "key": "aw=="}, "role=r&key=k"),
        ("auth/user/add", {"name": "ada", "password": PASSWORD}, "name=ada"),
        ("auth/user/grant", {"user": "ada", "role": "r"}, "user=ada&role=r"),
        ("lease/grant", {"ID": 7}, "ID=7"),
        ("election/campaign", {"name": "aw==", "lease": 7, "value": "c2VjcmV0"}, "name=k"),
        ("lease/revoke", {"ID": 7}, "ID=7"),
    ]
    with Connection(node) as client:
        for path, body, _ in calls:
            assert (
                client.request("POST", f"/v3/{path}", bearer(ROOT_TOKEN), json.dumps(body).encode()).status
                == 200
            )
        client.request("POST", "/v3/kv/put", [("Origin", "http://other.example")], b"{}")
    *accepted, cross_origin = records()
    assert [record["query"] for record in accepted] == [query for *_, query in calls]
    assert (cross_origin["path"], cross_origin["status"]) == ("/v3/kv/put", 403)
