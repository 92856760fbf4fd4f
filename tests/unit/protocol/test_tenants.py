"""What belongs to a name prefix."""

import re
from itertools import product
from pathlib import Path

import pytest

import raftkv
from raftkv.protocol.tenants import (
    CLIENT_BOOKKEEPING_PREFIXES,
    check_tenant,
    find_overlapping_tenant,
    list_key_prefixes,
)
from raftkv.state_machine.store.locks import ELECTION, LOCK, SERVICE, LockId, iter_stored_ranges
from raftkv.state_machine.store.row import FIRST_CLIENT_KEY


def test_bookkeeping_prefixes_match_prefixes_of_all_recipes_and_plugins() -> None:
    package = Path(raftkv.__file__).parent
    paths = [*package.glob("client/**/*.py"), *package.glob("contrib/**/*.py")]
    sources = "".join(path.read_text() for path in paths)
    kinds = re.findall(r"build_recipe_prefix\(\W([\w-]+)", sources) + re.findall(r'f"([\w-]+)/\{\{', sources)
    assert {b"%s/{" % kind.encode() for kind in kinds} == set(CLIENT_BOOKKEEPING_PREFIXES)


@pytest.mark.parametrize(
    "prefix",
    ["", "/", "acme", "acme/*", "a\0/", "a\n/", "\udcff/", "a" * 256 + "/", "queues/", "queues/{a}/"],
)
def test_malformed_prefixes_and_those_of_recipes_are_refused(prefix: str) -> None:
    with pytest.raises(ValueError, match=r"ends with a slash|overlaps queues/"):
        list_key_prefixes(prefix)


@pytest.mark.parametrize("prefix", ["a/", "/acme/", "acme/eu/", "müller & co/", "queues/x/", "queues2/"])
def test_a_tenant_owns_its_keys_and_recipes(prefix: str) -> None:
    check_tenant(prefix)
    owned = tuple(list_key_prefixes(prefix))
    for pattern in ("%s", "queues/{%s}/job", "django-tasks/{%s}/1"):
        assert (pattern % f"{prefix}mail").encode().startswith(owned)
        assert not (pattern % f"{prefix[:-1]}2/mail").encode().startswith(owned)
        assert not (pattern % prefix[:-1]).encode().startswith(owned)


def test_a_prefix_with_braces_owns_no_recipe_and_is_no_tenant() -> None:
    assert list_key_prefixes("mail}/") == [b"mail}/"]
    with pytest.raises(ValueError, match="braces"):
        check_tenant("acme/{17}/")


def test_tenants_overlap_only_if_one_contains_the_other() -> None:
    users = ["acme", "acme/eu/", "acme/eu/ada", "bolt/"]
    found = [find_overlapping_tenant(prefix, users) for prefix in ("acme/", "bolt/x/", "bolt/", "acme/us/")]
    assert found == ["acme/eu/", "bolt/", None, None]


def test_stored_ranges_hold_exactly_the_locks_whose_names_are_in_the_range() -> None:
    names = [b"a", b"a\x01", b"a/", b"a/b", b"a0", b"b"]
    bounds = [FIRST_CLIENT_KEY, *names, *(name + tail for name in names for tail in (b"\0", b"\0z"))]
    for start, end in product(bounds, [*bounds, None]):
        ranges = list(iter_stored_ranges(start, end))
        for name in names:
            expected = start <= name and (end is None or name < end)
            for key in (name, *(LockId(kind, name).entry_key(b"7") for kind in (LOCK, ELECTION, SERVICE))):
                assert sum(low <= key and (high is None or key < high) for low, high in ranges) == expected
