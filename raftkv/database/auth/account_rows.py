"""Users, roles and tokens: their names, and what their rows contain."""

from __future__ import annotations

import re
from functools import cache
from typing import Any, NamedTuple

from raftkv.database.auth.permissions import Action, Permission
from raftkv.database.auth.usage import UserLimits
from raftkv.errors import BadRequest

NAME = r"[A-Za-z0-9._-]{1,64}"  # of a user or role
TOKEN_ID = rf"{NAME}~[0-9a-f]{{12}}"
_NAME = re.compile(NAME)


class User(NamedTuple):
    name: str
    roles: tuple[str, ...] = ()
    password: str = ""  # hashed; "": none
    limits: UserLimits = UserLimits()


class Role(NamedTuple):
    name: str
    permissions: tuple[Permission, ...] = ()


class Token(NamedTuple):
    """``id`` begins with the user's name, so that a user's tokens are deleted together with the user."""

    id: str
    digest: bytes  # SHA-256 of its secret, which has 256 random bits
    description: str = ""
    created_s: int = 0  # Unix time
    expires_s: int = 0  # 0: never

    @property
    def user(self) -> str:
        return self.id.partition("~")[0]


def is_name(name: str) -> bool:
    """Whether a user or role can have this name."""
    return _NAME.fullmatch(name) is not None


def check_name(name: str) -> None:
    """Raises ``BadRequest`` unless ``is_name``."""
    if not is_name(name):
        raise BadRequest("the name of a user or role has 1 to 64 characters of A-Z a-z 0-9 . _ -")


def user_of(name: str, row: dict[str, Any]) -> User:
    return User(name, tuple(row["roles"]), row["password"], UserLimits(**row.get("limits", {})))


def role_of(name: str, row: dict[str, Any]) -> Role:
    permissions = [Permission(_actions(*actions), start, end) for actions, start, end in row["permissions"]]
    return Role(name, tuple(permissions))


@cache
def _actions(*names: str) -> frozenset[Action]:
    """A later release may know other actions: here, they permit nothing."""
    return frozenset(action for action in Action if action in names)


def token_of(token_id: str, row: dict[str, Any]) -> Token:
    return Token(token_id, row["digest"], row["description"], row["created_s"], row["expires_s"])
