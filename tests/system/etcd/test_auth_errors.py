"""Tests that auth errors have the same gRPC codes and messages as etcd's, for each kind of user.

The reference server is etcd 3.5.1. For calls whose checks changed in 3.6, the expected errors are hard-coded.
"""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftkv import Node
from tests.support.etcd.grpc_client import GrpcClient, raises_rpc_error
from tests.support.etcd.servers import run_etcd
from tools.harness.certificates import user_files
from tools.harness.embedded import make_client_cert_configs
from tools.harness.waiting import DEADLINE_S

Call = tuple[str, dict[str, Any]]
KEY = {"key": b"k"}
LEASE = {"ID": 1}
ALL = {"key": b"\0", "range_end": b"\0"}
USERS = {"reader": "READ", "writer": "WRITE"}
SETUP_CALLS: list[Call] = [
    ("Authenticate", {"name": "root"}),
    ("AuthEnable", {}),
    *[("UserAdd", {"name": name, "password": "pw"}) for name in ("root", "gone", "changed", *USERS)],
    ("AuthEnable", {}),
    *[("RoleAdd", {"name": name}) for name in ("root", *USERS)],
    *[("UserGrantRole", {"user": name, "role": name}) for name in ("root", *USERS)],
    *[
        ("RoleGrantPermission", {"name": name, "perm": KEY | {"permType": kind}})
        for name, kind in USERS.items()
    ],
    ("LeaseGrant", LEASE | {"TTL": 3600}),
    ("Put", KEY | {"lease": 1}),
    ("AuthEnable", {}),
    *[("Authenticate", {"name": name, "password": "wrong"}) for name in ("root", "nobody", "")],
]
CALLS: list[Call] = [
    *[("Range", request) for request in (KEY, ALL, KEY | {"serializable": True}, KEY | {"revision": 99})],
    *[("Put", KEY | fields) for fields in ({"lease": 1}, {"lease": 1, "prev_kv": True}, {"lease": 9})],
    ("DeleteRange", {"key": b"x"}),
    ("Txn", {"compare": [KEY]}),
    ("Txn", {"failure": [{"request_put": KEY}]}),
    ("MemberRemove", {"ID": 9}),
    *[(name, {"name": b"l", "lease": 1}) for name in ("Lock", "Campaign")],
    ("Leader", {"name": b"l"}),
    ("Unlock", {"key": b"l/1"}),
    *[(name, {}) for name in ("AuthStatus", "AuthEnable", "UserList", "RoleList")],
    *[(name, {"name": account}) for name in ("UserAdd", "RoleAdd") for account in ("", "reader")],
    *[("UserGet", {"name": user}) for user in ("reader", "nobody")],
    *[("RoleGet", {"role": role}) for role in ("reader", "nothing")],
    *[("UserDelete", {"name": user}) for user in ("root", "nobody", "")],
    *[("RoleDelete", {"role": role}) for role in ("root", "nothing", "")],
    *[("UserChangePassword", {"name": user, "password": "pw"}) for user in ("nobody", "")],
    *[
        (name, {field: user, "role": role})
        for name, field in (("UserGrantRole", "user"), ("UserRevokeRole", "name"))
        for user, role in (
            ("nobody", "reader"),
            ("reader", "nothing"),
            ("root", "root"),
            ("", ""),
            ("reader", ""),
        )
    ],
    *[("RoleGrantPermission", {"name": role, "perm": KEY}) for role in ("nothing", "")],
    ("RoleGrantPermission", {"name": "reader"}),
    *[("RoleRevokePermission", {"role": role, "key": b"x"}) for role in ("nothing", "reader", "")],
    ("AuthDisable", {}),
]


def outcome(rpc: GrpcClient, name: str, request: dict[str, Any]) -> str:
    try:
        return getattr(next(rpc.stream(name, request)), "cancel_reason", "") or "OK"
    except grpc.RpcError as error:
        return f"{error.code().name} {error.details()}"


def set_up(rpc: GrpcClient) -> tuple[list[str], dict[str, str]]:
    """Create the accounts, and return the outcomes of the setup calls and a token for each kind of user."""
    results = [f"{call}: {outcome(rpc, *call)}" for call in SETUP_CALLS]
    tokens = {"anonymous": "", "forged": "x"}
    for name in ("gone", "changed", "root"):
        tokens[name] = rpc("Authenticate", name=name, password="pw").token
    rpc.metadata["token"] = tokens.pop("root")
    rpc("UserDelete", name="gone")
    rpc("UserChangePassword", name="changed", password="new")
    for name in (*USERS, "root"):
        tokens[name] = rpc("Authenticate", name=name, password="pw").token
    return results, tokens


def collect_outcomes(rpc: GrpcClient) -> list[str]:
    results, tokens = set_up(rpc)
    for user, token in tokens.items():
        rpc.metadata = {"token": token} if token else {}
        calls = CALLS[:1] if user in ("gone", "changed") else CALLS
        results += [f"{user} {call}: {outcome(rpc, *call)}" for call in calls]
    return results


@pytest.fixture(autouse=True)
def _cheap_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.database.auth.passwords._SCRYPT_N", 2)


def test_auth_error_codes_and_messages_match_real_etcd(tmp_path: Path, rpc: GrpcClient) -> None:
    with run_etcd(tmp_path / "etcd") as server, (real := GrpcClient(server.port)).channel:
        assert collect_outcomes(rpc) == collect_outcomes(real)


def test_maintenance_lease_and_watch_calls_follow_etcd_3_6_auth_rules(rpc: GrpcClient) -> None:
    rows = [  # with the users that are allowed, besides root
        *[(name, {}, "reader writer") for name in ("Status", "MemberList", "Alarm")],
        *[(name, {}, "") for name in ("Defragment", "HashKV", "Snapshot")],
        ("Compact", {"revision": 1}, ""),
        ("LeaseKeepAlive", LEASE, "writer"),
        ("LeaseTimeToLive", LEASE, "reader writer"),
        ("LeaseTimeToLive", LEASE | {"keys": True}, "reader"),
        ("LeaseLeases", {}, ""),  # needs READ for all keys
        ("Watch", {"create_request": KEY}, "reader"),
    ]
    errors = {"anonymous": ("INVALID_ARGUMENT", "user name is empty")}
    errors |= dict.fromkeys(USERS, ("PERMISSION_DENIED", "permission denied"))
    for user, token in set_up(rpc)[1].items():
        rpc.metadata["token"] = token
        code, text = errors.get(user, ("UNAUTHENTICATED", "invalid auth token"))
        for name, request, allowed in rows:
            start = f"rpc error: code = {code.title().replace('_', '')} desc =" if name == "Watch" else code
            expected = "OK" if user in f"root {allowed}" else f"{start} etcdserver: {text}"
            assert outcome(rpc, name, request) == expected, (user, name)


def test_login_error_is_same_for_passwordless_and_unknown_user(rpc: GrpcClient) -> None:
    rpc("UserAdd", name="certified", options={"no_password": True})
    set_up(rpc)
    assert len({outcome(rpc, "Authenticate", {"name": name}) for name in ("certified", "nobody")}) == 1


async def test_client_certificate_for_unknown_user_gets_permission_denied(tmp_path: Path) -> None:
    """After "invalid auth token", Go's client would try to log in again."""
    ca, cert, key = (path.read_bytes() for path in user_files())
    (file := tmp_path / "root.token").write_text("0123456789abcdef" * 2)
    (config,) = make_client_cert_configs(tmp_path, root_token_file=file)
    async with Node(config) as node, node.client() as client:
        await client.ready(timeout=DEADLINE_S)
        with (
            grpc.secure_channel(str(config.listen), grpc.ssl_channel_credentials(ca, key, cert)) as channel,
            raises_rpc_error("PERMISSION_DENIED", "etcdserver: permission denied"),
        ):
            read = channel.unary_unary("/etcdserverpb.KV/Range")
            await asyncio.to_thread(read, b"\x0a\x01k", timeout=DEADLINE_S)
