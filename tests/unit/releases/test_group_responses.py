"""Tests that groups send each other the same fields and msgpack types as in the last release."""

from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from raftkv.database.sharding.groups import _RPC_METHODS
from tests.support.releases import LAST_RELEASE_DIR
from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
from tools.harness.group_responses import collect_group_responses

# The fields that were added since the last release, each as "LOCATION: TYPE". Before you list one, check that
# the release accepts it, and that the checkout can do without it: some responses are parsed strictly.
ADDED_FIELDS: set[str] = set()

# The fields that were withdrawn since then, in the same form. Before you list one, check that the release's
# groups don't read it.
WITHDRAWN_FIELDS: set[str] = set()


def iter_types(location: str, value: object) -> Iterator[str]:
    """Yield the location and the type of ``value``, and of everything in it."""
    yield f"{location}: {type(value).__name__}"
    if isinstance(value, dict | list):
        # Many structs are sent as arrays, so an index identifies a field as a key does.
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from iter_types(f"{location}[{key!r}]", item)


@pytest.mark.slow
async def test_responses_between_groups_have_types_of_last_release(tmp_path: Path) -> None:
    data = (LAST_RELEASE_DIR / "api/group-responses.msgpack").read_bytes()
    released = msgpack.unpackb(data, strict_map_key=False)
    current = await collect_group_responses(tmp_path)
    assert {f"RPC {method}" for method in _RPC_METHODS} <= current.keys(), "each RPC needs a sample"

    old = {line for request in released for line in iter_types(request, released[request])}
    new = {line for request in released for line in iter_types(request, current[request])}
    changes = [f"{line} is missing" for line in old - new - WITHDRAWN_FIELDS]
    changes += [f"{line} is new" for line in new - old - ADDED_FIELDS]
    assert not changes, "\n".join(
        [f"These changes break groups of {LAST_RELEASE_DIR.name}:", *sorted(changes)]
    )
