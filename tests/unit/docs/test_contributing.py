"""The example in ``CONTRIBUTING.md``, which adds the operation ``Append``, fits the code as it is now."""

from __future__ import annotations

import re
from functools import reduce
from operator import or_
from textwrap import dedent, indent
from typing import Any, get_args

import pytest
from msgspec import msgpack

from raftkv.kv.commands import commands, operations, results
from raftkv.kv.commands.cost import Work
from raftkv.kv.machine import txn
from raftkv.kv.store.lease import Leases
from raftkv.kv.store.store import Store
from tests.support.pages import blocks, read, section

EXAMPLE = section(read("CONTRIBUTING.md"), "Add an operation")
# The items of its lists, each with its indented lines.
STEPS = re.findall(r"^(?:\d+\.|-) .*\n(?:(?: .*)?\n)*", EXAMPLE, re.MULTILINE)
# Names that the example invents, besides those that contain "append".
NEW_NAMES = {"name", "name_base64"}


def union_with(new: Any, union: object) -> Any:
    """Add a class to a union. If a reader has followed the example, it replaces the reader's class."""
    others = [each for each in get_args(union) if each.__name__ != new.__name__]
    taken = {each.__struct_config__.tag for each in others if hasattr(each, "__struct_config__")}
    assert new.__struct_config__.tag not in taken, f"Give {new.__name__} in CONTRIBUTING.md a free tag"
    return reduce(or_, others, new)


def test_the_code_of_the_example_works() -> None:
    command, result, case, _ = (dedent(block) for block in blocks(EXAMPLE, "python"))
    scope: dict[str, Any] = {**vars(operations), **vars(results), **vars(txn)}
    exec(command + result, scope)
    exec(f"def execute(self, operation):\n match operation:\n{indent(case, '  ')}", scope)
    append, append_result = scope["Append"], scope["AppendResult"]

    # A decoder rejects a union in which two classes have the same tag.
    decoder = msgpack.Decoder(union_with(append, commands.Command))
    msgpack.Decoder(union_with(append_result, results.Result))

    transaction = txn.OpenTxn(Store(), Leases(), 0, Work())
    for suffix, size_bytes in ((b"ab", 2), (b"c", 3)):
        operation = decoder.decode(msgpack.encode(append(b"key", suffix)))
        assert (operation.cost > 0, len(list(operation.spans()))) == (True, 1)
        assert scope["execute"](transaction, operation) == append_result(size_bytes, revision=1)


@pytest.mark.parametrize("step", STEPS, ids=lambda step: " ".join(re.findall(r"\w+", step)[:3]))
def test_a_step_names_only_what_its_files_contain(step: str) -> None:
    files = re.findall(r"\b(?:raftkv|tests)/[\w/]+\.pyi?\b", step)
    words = set(re.findall(r"\w+", " ".join(map(read, files))))
    names = {name for name in re.findall(r"`(\w+)`", step) if "append" not in name.lower()}
    assert not files or names - NEW_NAMES <= words
