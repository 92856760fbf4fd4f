"""What a user may do, and what a command needs: actions on ranges of keys. Pure.

Rules:

- What isn't granted is denied.
- A lock, an election or a service called NAME is governed by the permissions for the key NAME, and a range of
  keys by those for all of it.
- Other reserved keys, such as those of users and tokens, are for administrators only.
- A write is judged by the command that enters the log, not by what a front end says about it. A command that
  isn't about keys needs an administrator.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from typing import NamedTuple

from raftkv.errors import BadRequest
from raftkv.state_machine.commands.base import KeylessCommandError
from raftkv.state_machine.commands.commands import UserCommand
from raftkv.state_machine.store.locks import effective_key_range
from raftkv.state_machine.store.row import FIRST_KEY, to_client_key
from raftkv.state_machine.store.store import prefix_end


class Action(StrEnum):
    READ = "read"
    WRITE = "write"
    WATCH = "watch"
    # This permits everything, on all keys.
    ADMIN = "admin"


KEY_ACTIONS = (Action.READ, Action.WRITE, Action.WATCH)

# The keys of each recipe begin like this.
_RECIPE_PREFIX_RE = re.compile(rb"(?:barriers|partitions|queues|rate-limiters|schedules)/\{[^{}]+\}/")


class Permission(NamedTuple):
    """``actions`` on the keys from ``start`` to before ``end`` (None: to the last)."""

    actions: frozenset[Action]
    start: bytes = FIRST_KEY
    end: bytes | None = None

    def has_same_scope(self, other: Permission) -> bool:
        """Whether both are ``admin``, or both are about the same keys."""
        are_alike = (Action.ADMIN in self.actions) == (Action.ADMIN in other.actions)
        return are_alike and (self.start, self.end) == (other.start, other.end)


class KeyRangeSet:
    """Ranges of keys, in order and without overlaps."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start, end in sorted(ranges, key=lambda each: each[0]):
            if end is not None and end <= start:
                continue
            if self._ends and ((last := self._ends[-1]) is None or start <= last):
                self._ends[-1] = None if last is None or end is None else max(last, end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __iter__(self) -> Iterator[tuple[bytes, bytes | None]]:
        return zip(self._starts, self._ends, strict=True)

    def __contains__(self, key: bytes) -> bool:
        at = bisect_right(self._starts, key) - 1
        return at >= 0 and ((end := self._ends[at]) is None or key < end)

    def covers(self, start: bytes, end: bytes | None) -> bool:
        """Returns whether the set has all keys from ``start`` to before ``end`` (None: to the last)."""
        at = bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        last = self._ends[at]
        return last is None or (end is not None and start < last and end <= last)


class PermissionSet:
    """The permissions of all roles of a user."""

    def __init__(self, permissions: Iterable[Permission] = (), *, has_role: bool = True) -> None:
        permissions = tuple(permissions)
        self.is_admin = any(Action.ADMIN in each.actions for each in permissions)
        # A user without a role is permitted nothing.
        self.has_role = has_role
        self._ranges_by_action: Mapping[Action, KeyRangeSet] = {
            action: KeyRangeSet((each.start, each.end) for each in permissions if action in each.actions)
            for action in KEY_ACTIONS
        }

    def permits_any_key(self, action: Action) -> bool:
        """Whether ``action`` is permitted on any key."""
        return self.is_admin or bool(self._ranges_by_action[action])

    def permitted_ranges(self, action: Action) -> Iterable[tuple[bytes, bytes | None]]:
        """The keys on which ``action`` is permitted."""
        return [(FIRST_KEY, None)] if self.is_admin else self._ranges_by_action[action]

    def denied_ranges(self, action: Action) -> Iterator[tuple[bytes, bytes | None]]:
        """The keys before, between and after ``ranges``."""
        after: bytes | None = b""
        for start, end in self.permitted_ranges(action):
            yield after or b"", start
            after = end
        if after is not None:
            yield after, None

    def permits_key(self, action: Action, key: bytes) -> bool:
        if self.is_admin or (key and key[0] and key in self._ranges_by_action[action]):
            return True
        return key[:1] == b"\0" and self.permits_range(action, key, key + b"\0")

    def permits_range(self, action: Action, start: bytes, end: bytes | None) -> bool:
        """Whether all keys from ``start`` to before ``end`` (None: to the last) are permitted."""
        if self.is_admin:
            return True
        governing = effective_key_range(start, end)
        return governing is not None and self._ranges_by_action[action].covers(*governing)


ADMIN_PERMISSIONS = PermissionSet([Permission(frozenset({Action.ADMIN}))])
NO_PERMISSIONS = PermissionSet(has_role=False)


def add_permission(before: Iterable[Permission], new: Permission) -> list[Permission]:
    """Returns ``before`` with ``new``. Its actions join those of a permission for the same keys."""
    after = list(before)
    for at, each in enumerate(after):
        if each.has_same_scope(new):
            after[at] = each._replace(actions=each.actions | new.actions)
            return after
    return [*after, new]


def remove_permission(before: Iterable[Permission], old: Permission) -> list[Permission]:
    """Returns ``before`` without the actions of ``old`` on exactly its keys.

    Raises ``BadRequest`` if a wider permission would still allow one of them: the revocation would seem to
    protect these keys, but wouldn't.
    """
    after = []
    for each in before:
        if not each.has_same_scope(old):
            after.append(each)
        elif left := each.actions - old.actions:
            after.append(each._replace(actions=left))
    for each in after:
        access = PermissionSet([each])
        if any(access.permits_range(action, old.start, old.end) for action in old.actions - {Action.ADMIN}):
            raise BadRequest(
                f"the role's permission {format_permission(*each)} would still allow that. "
                "Nothing was changed. Grant what is to remain, and revoke that wider permission"
            )
    return after


class RequiredPermission(NamedTuple):
    """A permission that a command needs: ``action`` on the keys from ``start`` to before ``end`` (None: to
    the last), or on the keys of ``lease``.
    """

    action: Action
    start: bytes = b""
    end: bytes | None = None
    lease: int = 0


ADMIN_REQUIRED = RequiredPermission(Action.ADMIN)


def iter_required_permissions(command: UserCommand) -> Iterator[RequiredPermission]:
    """Yields the permissions that ``command`` needs. A command that isn't about keys needs ``ADMIN_REQUIRED``."""
    try:
        for start, end, reads, writes, lease in command.spans():
            if lease:
                yield RequiredPermission(Action.WRITE, lease=lease)
                continue
            if reads:
                yield RequiredPermission(Action.READ, start, end)
            if writes:
                yield RequiredPermission(Action.WRITE, start, end)
    except KeylessCommandError:
        yield ADMIN_REQUIRED


def range_to_selector(start: bytes, end: bytes | None) -> dict[str, bytes]:
    """A range of stored keys as a client selects it: by ``key``, ``prefix``, or ``start`` and ``end``."""
    # The range is empty, and no client can name its end.
    if end is not None and end < FIRST_KEY:
        end = start
    if end == start + b"\0":
        return {"key": to_client_key(start)}
    if end == prefix_end(start):
        return {"prefix": to_client_key(start)}
    first = b"" if start == FIRST_KEY else to_client_key(start)
    if end is None:
        return {"start" if first else "prefix": first}
    return {"start": first, "end": to_client_key(end)}


def format_missing_permission(actions: Iterable[Action], start: bytes, end: bytes | None) -> str:
    """Like ``format_permission``, but names all keys of a recipe instead of those that one request uses."""
    governing = effective_key_range(start, end)
    if governing is not None and (recipe := _RECIPE_PREFIX_RE.match(governing[0])) is not None:
        after = prefix_end(recipe[0]) or b""
        if governing[1] is not None and governing[1] <= after:
            return format_permission(actions, recipe[0], after)
    return format_permission(actions, start, end)


def format_permission(actions: Iterable[Action], start: bytes = FIRST_KEY, end: bytes | None = None) -> str:
    """Formats a permission for the command line: ``admin``, ``read,write:app/*``, ``read:key`` or
    ``read:a..b``.
    """
    names = sorted(actions, key=list(Action).index)
    if Action.ADMIN in names or (governing := effective_key_range(start, end)) is None:
        return Action.ADMIN
    match range_to_selector(*governing):
        case {"key": key}:
            keys = key
        case {"prefix": prefix}:
            keys = prefix + b"*"
        case bounds:
            keys = bounds["start"] + b".." + bounds.get("end", b"")
    return f"{','.join(names)}:{keys.decode('utf-8', 'backslashreplace')}"
