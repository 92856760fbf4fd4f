"""grpcio gets the same codes and texts as from etcd, for each kind of user and each kind of mistake.

The etcd here is 3.5.1. For calls whose checks 3.6 has changed, the expected errors are written down.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftkv import Node
from tests.support.certificates import user_files
from tests.support.etcd.grpc_client import Grpc, fails
from tests.support.etcd.servers import etcd
from tests.support.server.embedded import requiring
from tests.support.waiting import DEADLINE_S

Call = tuple[str, dict[str, Any]]
KEY = {"key": b"k"}
LEASE = {"ID": 1}
ALL = {"key": b"\0", "range_end": b"\0"}
USERS = {"reader": "READ", "writer": "WRITE"}
SET_UP: list[Call] = [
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
    *[("Range", each) for each in (KEY, ALL, KEY | {"serializable": True}, KEY | {"revision": 99})],
    *[("Put", KEY | each) for each in ({"lease": 1}, {"lease": 1, "prev_kv": True}, {"lease": 9})],
    ("DeleteRange", {"key": b"x"}),
    ("Txn", {"compare": [KEY]}),
    ("Txn", {"failure": [{"request_put": KEY}]}),
    ("MemberRemove", {"ID": 9}),
    *[(name, {"name": b"l", "lease": 1}) for name in ("Lock", "Campaign")],
    ("Leader", {"name": b"l"}),
    ("Unlock", {"key": b"l/1"}),
    *[(name, {}) for name in ("AuthStatus", "AuthEnable", "UserList", "RoleList")],
    *[(name, {"name": each}) for name in ("UserAdd", "RoleAdd") for each in ("", "reader")],
    *[("UserGet", {"name": each}) for each in ("reader", "nobody")],
    *[("RoleGet", {"role": each}) for each in ("reader", "nothing")],
    *[("UserDelete", {"name": each}) for each in ("root", "nobody", "")],
    *[("RoleDelete", {"role": each}) for each in ("root", "nothing", "")],
    *[("UserChangePassword", {"name": each, "password": "pw"}) for each in ("nobody", "")],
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
    *[("RoleGrantPermission", {"name": each, "perm": KEY}) for each in ("nothing", "")],
    ("RoleGrantPermission", {"name": "reader"}),
    *[("RoleRevokePermission", {"role": each, "key": b"x"}) for each in ("nothing", "reader", "")],
    ("AuthDisable", {}),
]


def outcome(rpc: Grpc, name: str, request: dict[str, Any]) -> str:
    try:
        return getattr(next(rpc.stream(name, request)), "cancel_reason", "") or "OK"
    except grpc.RpcError as error:
        return f"{error.code().name} {error.details()}"


def set_up(rpc: Grpc) -> tuple[list[str], dict[str, str]]:
    """Returns its outcomes, and the token of each kind of user."""
    found = [f"{call}: {outcome(rpc, *call)}" for call in SET_UP]
    tokens = {"anonymous": "", "forged": "x"}
    for name in ("gone", "changed", "root"):
        tokens[name] = rpc("Authenticate", name=name, password="pw").token
    rpc.metadata["token"] = tokens.pop("root")
    rpc("UserDelete", name="gone")
    rpc("UserChangePassword", name="changed", password="new")
    for name in (*USERS, "root"):
        tokens[name] = rpc("Authenticate", name=name, password="pw").token
    return found, tokens


def outcomes(rpc: Grpc) -> list[str]:
    found, tokens = set_up(rpc)
    for user, token in tokens.items():
        rpc.metadata = {"token": token} if token else {}
        calls = CALLS[:1] if user in ("gone", "changed") else CALLS
        found += [f"{user} {call}: {outcome(rpc, *call)}" for call in calls]
    return found


@pytest.fixture(autouse=True)
def _cheap_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.database.auth.passwords._SCRYPT_N", 2)


def test_the_errors_are_those_of_etcd(tmp_path: Path, rpc: Grpc) -> None:
    with etcd(tmp_path / "etcd") as server, (real := Grpc(server.port)).channel:
        assert outcomes(rpc) == outcomes(real)


def test_the_checks_that_3_6_has_changed(rpc: Grpc) -> None:
    rows = [  # with the users that are allowed, besides root
        *[(name, {}, "reader writer") for name in ("Status", "MemberList", "Alarm")],
        *[(name, {}, "") for name in ("Defragment", "HashKV", "Snapshot")],
        ("Compact", {"revision": 1}, ""),
        ("LeaseKeepAlive", LEASE, "writer"),
        ("LeaseTimeToLive", LEASE, "reader writer"),
        ("LeaseTimeToLive", LEASE | {"keys": True}, "reader"),
        ("LeaseLeases", {}, "reader"),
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


def test_a_login_does_not_reveal_users_without_a_password(rpc: Grpc) -> None:
    rpc("UserAdd", name="certified", options={"no_password": True})
    set_up(rpc)
    assert len({outcome(rpc, "Authenticate", {"name": name}) for name in ("certified", "nobody")}) == 1


async def test_a_certificate_that_names_no_user_has_no_permission(tmp_path: Path) -> None:
    """After "invalid auth token", Go's client would try to log in again."""
    ca, cert, key = (path.read_bytes() for path in user_files())
    (file := tmp_path / "root.token").write_text("0123456789abcdef" * 2)
    (config,) = requiring(tmp_path, root_token_file=file)
    async with Node(config) as node, node.client() as client:
        await client.ready(timeout=DEADLINE_S)
        with (
            grpc.secure_channel(str(config.listen), grpc.ssl_channel_credentials(ca, key, cert)) as channel,
            fails("PERMISSION_DENIED", "etcdserver: permission denied"),
        ):
            read = channel.unary_unary("/etcdserverpb.KV/Range")
            await asyncio.to_thread(read, b"\x0a\x01k", timeout=DEADLINE_S)
