"""Test users with different permissions on one node, and their authentication headers."""

from base64 import b64encode
from dataclasses import dataclass
from math import inf

from raftkv.database.auth.accounts import TOKEN_PREFIX, _hash_secret, _make_put_operation
from raftkv.database.auth.passwords import _scrypt
from raftkv.database.auth.permissions import Action, Permission
from raftkv.state_machine.commands.commands import encode
from tests.support.api.node import RestNode
from tools.harness.encoded import encode_txn

ROOT_TOKEN = "0123456789abcdef0123456789abcdef"
PASSWORD = "correct horse"
PASSWORD_HASH = "scrypt$2$1$1$" + "$".join(
    b64encode(part).decode() for part in (b"salt", _scrypt(PASSWORD, b"salt", 2, 1, 1))
)
KEY_K_RANGE = (b"k", b"k\0")
ROLES: dict[str, list[Permission]] = {
    "state": [],  # may only see the cluster state
    "reader": [Permission(frozenset({Action.READ}), *KEY_K_RANGE)],
    "writer": [Permission(frozenset({Action.WRITE}), *KEY_K_RANGE)],
    "watcher": [Permission(frozenset({Action.READ, Action.WATCH}), *KEY_K_RANGE)],
    "elsewhere": [Permission(frozenset({Action.READ, Action.WRITE, Action.WATCH}), b"other/", b"other0")],
    "everywhere": [Permission(frozenset({Action.READ, Action.WRITE, Action.WATCH}))],
    "admin": [Permission(frozenset({Action.ADMIN}))],
}


@dataclass
class AccountHeaders:
    """Authentication headers by user. Each user has the role of the same name; "none" has no role."""

    headers: dict[str, list[tuple[str, str]]]
    invalid: dict[str, list[tuple[str, str]]]  # invalid credentials, keyed by their defect


def bearer(token: str) -> list[tuple[str, str]]:
    return [("Authorization", f"Bearer {token}")]


def basic(user: str, password: str) -> list[tuple[str, str]]:
    return [("Authorization", f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}")]


def create_accounts(node: RestNode) -> AccountHeaders:
    return node.run(_create_accounts(node))


async def _create_accounts(node: RestNode) -> AccountHeaders:
    accounts = node.service.database.accounts
    tokens = {"root": ROOT_TOKEN}
    for name, permissions in ROLES.items():
        await accounts.put_role(name, permissions, deadline=inf)
    for name in (*ROLES, "none", "former"):
        roles = [name] if name in ROLES else []
        await accounts.put_user(name, roles=roles, password_hash=PASSWORD_HASH, deadline=inf)
        _, tokens[name] = await accounts.create_token(name, ttl_s=None, description="", deadline=inf)
    token, deleted = await accounts.create_token("admin", ttl_s=None, description="", deadline=inf)
    await accounts.delete_token(token.id, deadline=inf)
    former = tokens.pop("former")
    await accounts.delete_user("former", deadline=inf)
    token, expired = await accounts.create_token("admin", ttl_s=None, description="", deadline=inf)
    fields = token._replace(expires_s=1)._asdict()
    del fields["id"]
    await node.service.propose(
        encode_txn([], [encode(_make_put_operation(TOKEN_PREFIX, token.id, fields))], [])
    )
    other_secret = tokens["reader"].rpartition("~")[2]
    return AccountHeaders(
        {name: bearer(token) for name, token in tokens.items()},
        {
            "nothing": [],
            "garbage": bearer("garbage"),
            "wrong secret": bearer(f"{tokens['admin'].rpartition('~')[0]}~{other_secret}"),
            "deleted": bearer(deleted),
            "deleted user": bearer(former),
            "expired": bearer(expired),
            "unknown scheme": [("Authorization", f"Digest {ROOT_TOKEN}")],
            "no base64": [("Authorization", "Basic ?")],
            "two headers": [*bearer(ROOT_TOKEN), *bearer("garbage")],
            "digest": bearer(_hash_secret(ROOT_TOKEN).hex()),
        },
    )
