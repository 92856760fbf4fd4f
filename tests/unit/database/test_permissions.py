"""Tests for the keys that permissions cover, and the permissions that commands require."""

from collections.abc import Sequence
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.database.auth.permissions import (
    ADMIN_REQUIRED,
    Action,
    KeyRangeSet,
    Permission,
    PermissionSet,
    RequiredPermission,
    add_permission,
    format_permission,
    iter_required_permissions,
    range_to_selector,
    remove_permission,
    to_ordinary_key_range,
)
from raftkv.errors import BadRequest
from raftkv.state_machine.commands.commands import decode
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY
from tests.support.scale import examples
from tools.harness import encoded

READ = Action.READ
WRITE = Action.WRITE
WATCH = Action.WATCH
Range = tuple[bytes, bytes | None]
KEYS = [b"a", b"b", b"c", b"d", b"e"]
RANGES = st.tuples(st.sampled_from(KEYS), st.none() | st.sampled_from(KEYS))


@pytest.mark.slow
@given(ranges=st.lists(RANGES, max_size=4), asked=RANGES)
@examples(300)
def test_key_range_set_covers_nonempty_range_exactly_when_all_keys_are_members(
    ranges: Sequence[Range], asked: Range
) -> None:
    """``a`` to ``e`` represent all keys, because no range boundary lies between them."""

    def within(key: bytes, limits: Range) -> bool:
        return key >= limits[0] and (limits[1] is None or key < limits[1])

    keys = KeyRangeSet(ranges)
    for key in KEYS:
        assert (key in keys) == any(within(key, key_range) for key_range in ranges)
    selected = [key for key in KEYS if within(key, asked)]
    if selected:
        assert keys.covers(*asked) == all(key in keys for key in selected)


def test_any_three_grants_permit_exactly_their_keys_and_the_ranges_that_they_fill() -> None:
    """The grants may be empty, nested, overlapping, adjacent or apart, and come in any order."""
    keys = KEYS[:4]
    ranges = [(start, end) for start in keys for end in (*keys, None) if end is None or start <= end]
    keys_by_range = {
        (start, end): {key for key in keys if start <= key and (end is None or key < end)}
        for start, end in ranges
    }
    for grants in product(ranges, repeat=3):
        granted = {key for grant in grants for key in keys_by_range[grant]}
        key_set = KeyRangeSet(grants)
        assert bool(key_set) == bool(granted)
        assert {key for key in keys if key in key_set} == granted
        for asked, asked_keys in keys_by_range.items():
            assert not asked_keys or key_set.covers(*asked) == (asked_keys <= granted)


def test_grant_that_overlaps_the_last_of_several_ranges_extends_only_that_one() -> None:
    ranges = [(b"a", b"b"), (b"c", b"d"), (b"e", b"g"), (b"f", b"h")]
    assert list(KeyRangeSet(ranges)) == [(b"a", b"b"), (b"c", b"d"), (b"e", b"h")]


def test_denied_ranges_are_all_other_keys_including_the_reserved_ones() -> None:
    """The keys of a lease are only checked within these ranges."""
    access = PermissionSet([Permission(frozenset({READ}), b"b", b"c")])
    assert list(access.denied_ranges(READ)) == [(b"", b"b"), (b"c", None)]


def test_grant_on_one_key_that_starts_with_nul_permits_only_that_key() -> None:
    key = FIRST_CLIENT_KEY + b"k"
    access = PermissionSet([Permission(frozenset({READ}), key, key + b"\0")])
    assert access.permits_key(READ, key)
    assert not access.permits_key(READ, key + b"\0")


ADMIN = Permission(frozenset({Action.ADMIN}))
READ_ALL = Permission(frozenset({READ}))
READ_APP = Permission(frozenset({READ}), b"app/", b"app0")
WRITE_APP = Permission(frozenset({WRITE}), b"app/", b"app0")
READ_WRITE_APP = Permission(frozenset({READ, WRITE}), b"app/", b"app0")


def test_grant_is_merged_only_into_a_permission_with_the_same_scope() -> None:
    assert add_permission([READ_ALL, READ_APP], WRITE_APP) == [READ_ALL, READ_WRITE_APP]
    assert add_permission([READ_ALL], WRITE_APP) == [READ_ALL, WRITE_APP]
    assert add_permission([READ_ALL], ADMIN) == [READ_ALL, ADMIN]


def test_revocation_removes_only_its_actions_on_its_range() -> None:
    assert remove_permission([READ_ALL, READ_WRITE_APP], WRITE_APP) == [READ_ALL, READ_APP]
    assert remove_permission([WRITE_APP], WRITE_APP) == []
    assert remove_permission([READ_ALL, ADMIN], ADMIN) == [READ_ALL]


@pytest.mark.parametrize("wider", [ADMIN, READ_ALL, Permission(frozenset({READ}), b"a", b"b")])
def test_revocation_fails_if_a_wider_permission_would_still_allow_the_action(wider: Permission) -> None:
    with pytest.raises(BadRequest):
        remove_permission([READ_APP, wider], READ_APP)


def test_selector_of_a_partial_or_empty_range_does_not_select_all_keys() -> None:
    """A client that reads a role and writes it back must not widen it."""
    assert range_to_selector(b"m", None) == {"start": b"m"}
    assert range_to_selector(b"m", b"\0") == {"start": b"m", "end": b"m"}


@pytest.mark.parametrize(
    ("start", "end", "governing"),
    [
        (b"a", b"b", (b"a", b"b")),
        (FIRST_CLIENT_KEY, None, (FIRST_CLIENT_KEY, None)),
        (b"\0lock/job\0", b"\0lock/job\x01", (b"job", b"job\0")),
        (b"\0lock/job\0r12", b"\0lock/job\0r12\0", (b"job", b"job\0")),
        (b"\0election/a/b\0", b"\0election/a/b\x01", (b"a/b", b"a/b\0")),
        (b"\0service/", b"\0service0", (FIRST_CLIENT_KEY, None)),
        # For administrators only:
        (b"", None, None),
        (b"\0", FIRST_CLIENT_KEY, None),
        (b"\0lock/job\0", None, None),
        (b"\0lock/job\0", b"\0lock/joc", None),
        (b"\0lock/a", b"\0lock/b", None),
        (b"\0auth/user/a", b"\0auth/user/a\0", None),
        (b"\0auth/token/", b"\0auth/token0", None),
    ],
)
def test_reserved_range_maps_to_ordinary_key_range_or_is_admin_only(
    start: bytes, end: bytes | None, governing: Range | None
) -> None:
    assert to_ordinary_key_range(start, end) == governing


def test_permission_set_allows_only_granted_actions_and_keys() -> None:
    access = PermissionSet(
        [Permission(frozenset({READ, WATCH}), b"app/", b"app0"), Permission(frozenset({WRITE}), b"k", b"k\0")]
    )
    assert access.permits_key(READ, b"app/x")
    assert access.permits_key(WRITE, b"k")
    assert access.permits_range(READ, b"app/a", b"app/b")
    assert access.permits_key(READ, b"\0lock/app/x\0r1")
    for action, key in (
        (WRITE, b"app/x"),
        (READ, b"app"),
        (READ, b"k"),
        (WRITE, b"k1"),
        (READ, b""),
        (READ, b"\0auth/x"),
    ):
        assert not access.permits_key(action, key)
    assert not access.permits_range(READ, b"app/", None)
    assert not access.is_admin
    assert access.permits_any_key(WRITE)
    assert not PermissionSet([Permission(frozenset({READ}))]).permits_any_key(WRITE)


def test_admin_may_write_all_keys_and_read_reserved_keys() -> None:
    access = PermissionSet([Permission(frozenset({Action.ADMIN}))])
    assert access.permits_range(WRITE, b"", None)
    assert access.permits_key(READ, b"\0auth/user/a")
    assert list(access.permitted_ranges(READ)) == [(FIRST_CLIENT_KEY, None)], "listings show these ranges"


def test_format_permission_shows_actions_with_single_key_or_prefix_or_range() -> None:
    assert format_permission([Action.ADMIN]) == "admin"
    assert format_permission([WRITE, READ], b"app/", b"app0") == "read,write:app/*"
    assert format_permission([READ], FIRST_CLIENT_KEY, None) == "read:*"
    assert format_permission([READ], b"k", b"k\0") == "read:k"
    assert format_permission([WATCH], b"a", b"c") == "watch:a..c"


PUT = encoded.encode_put(b"p", b"v")
GET = encoded.encode_get(b"g")
REQUIRED_PERMISSIONS = [
    (PUT, [RequiredPermission(WRITE, b"p", b"p\0")]),
    (encoded.encode_put(b"p", b"v", ttl_ms=5), [RequiredPermission(WRITE, b"p", b"p\0")]),
    (
        encoded.encode_put(b"p", b"v", lease=7),
        [RequiredPermission(WRITE, b"p", b"p\0"), RequiredPermission(WRITE, lease=7)],
    ),
    (
        encoded.encode_txn([], [encoded.encode_put(b"l", b"v", lease=7), PUT], []),
        [
            RequiredPermission(WRITE, b"l", b"l\0"),
            RequiredPermission(WRITE, lease=7),
            RequiredPermission(WRITE, b"p", b"p\0"),
        ],
    ),
    (encoded.encode_delete(b"d"), [RequiredPermission(WRITE, b"d", b"d\0")]),
    (encoded.encode_delete_range(b"a", None), [RequiredPermission(WRITE, b"a", None)]),
    (encoded.encode_delete_range(b"a", b"b", 9), [RequiredPermission(WRITE, b"a", b"b")]),
    (
        encoded.encode_increment(b"i", 1),
        [RequiredPermission(READ, b"i", b"i\0"), RequiredPermission(WRITE, b"i", b"i\0")],
    ),
    (
        encoded.encode_puts([(b"x", b""), (b"y", b"")]),
        [RequiredPermission(WRITE, b"x", b"x\0"), RequiredPermission(WRITE, b"y", b"y\0")],
    ),
    (
        encoded.encode_batch_command([PUT, GET]),
        [RequiredPermission(WRITE, b"p", b"p\0"), RequiredPermission(READ, b"g", b"g\0")],
    ),
    (
        encoded.encode_txn(
            [
                Compare(b"c", CompareTarget.EXISTS, CompareOperator.EQUAL, 1),
                Compare(b"r", CompareTarget.EXISTS, CompareOperator.EQUAL, 1, b"s"),
                Compare(b"t", CompareTarget.EXISTS, CompareOperator.EQUAL, 1, b""),
            ],
            [encoded.encode_range(b"a", b"b", 9)],
            [encoded.encode_txn([], [], [PUT])],
        ),
        [
            RequiredPermission(READ, b"c", b"c\0"),
            RequiredPermission(READ, b"r", b"s"),
            RequiredPermission(READ, b"t"),
            RequiredPermission(READ, b"a", b"b"),
            RequiredPermission(WRITE, b"p", b"p\0"),
        ],
    ),
    (encoded.encode_compact(3), [ADMIN_REQUIRED]),
    (encoded.encode_level(3), [ADMIN_REQUIRED]),
    (encoded.encode_idempotent("a", b"", PUT), [ADMIN_REQUIRED]),
    (encoded.encode_custom(b"x"), [ADMIN_REQUIRED]),
]


@pytest.mark.parametrize(("command", "needs"), REQUIRED_PERMISSIONS)
def test_command_requires_permissions_for_every_operation_and_branch(
    command: bytes, needs: list[RequiredPermission]
) -> None:
    assert list(iter_required_permissions(decode(command))) == needs
