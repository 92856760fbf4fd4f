"""Fuzz tests for log entry payloads, the ``raftkv wal`` commands and the lock file."""

import json
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Any

import msgpack
import pytest
from click.testing import CliRunner, Result
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.cli import main
from raftkv.consensus.types import Entry, EntryKind, HardState, Index, NodeId, StorageWrite, Term
from raftkv.state_machine.commands.commands import BATCH_VERSION
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.disk import OsFileSystem
from tests.support.fuzz.mutations import mutated_bytes
from tests.support.scale import examples
from tests.support.state_machine.dump import get_visible_state
from tests.support.state_machine.strategies import COMMANDS, SCALARS, VALUES, discard_unsupported_level
from tests.support.storage.samples import open_wal

NUMBERS = st.integers(1, 4) | st.sampled_from([-(2**63), -1, 0, 2**63, 2**64 - 1])
NODES = st.sampled_from(["n1", "n2", "", "ü\n\x1b[31m"])
batches = st.builds(
    lambda *fields: msgpack.packb([BATCH_VERSION, *fields]),
    NODES,
    NUMBERS,
    NUMBERS,
    NUMBERS,
    st.sampled_from([DEFAULT_WORK_LIMIT, 3]) | NUMBERS,
    st.lists(COMMANDS.map(msgpack.packb), max_size=3),
)
datas = batches | mutated_bytes(batches) | VALUES.map(msgpack.packb) | st.binary(max_size=20)


def batch(*commands: bytes) -> bytes:
    return bytes(msgpack.packb([BATCH_VERSION, "n1", 1, 2, 1, DEFAULT_WORK_LIMIT, commands]))


DEEP = b"\x91" * 900 + b"\xc0"
ODD_CONDITIONS = [[2, [b"x"]], [2, "text"], [2, {"a": 1}], [4, [msgpack.ExtType(1, b"")]], {1: [], 2: []}]


@pytest.mark.slow
@given(st.lists(datas, max_size=8))
@examples(60)
def test_arbitrary_entries_apply_identically_on_two_state_machines(entries: list[bytes]) -> None:
    one = KvMachine()
    other = KvMachine()
    for time_ms, data in enumerate(entries):
        before = get_visible_state(one)
        with discard_unsupported_level():
            applied = one.apply(time_ms, data)
        assert applied == other.apply(0, data)
        if applied is None or applied.results is None:
            assert get_visible_state(one) == before
    assert get_visible_state(one) == get_visible_state(other)


@given(SCALARS)
@examples(50)
def test_batch_creates_session_only_if_node_id_is_string(name: Any) -> None:
    machine = KvMachine()
    machine.apply(0, msgpack.packb([BATCH_VERSION, name, 1, 1, 1, DEFAULT_WORK_LIMIT, []]))
    assert len(machine.applied_batches._sessions) == int(isinstance(name, str))


# -- raftkv wal --------------------------------------------------------------------------------------------

_number = count()


def write_log(tmp_path: Path, datas: Sequence[bytes]) -> Path:
    """Create a data directory whose log entries contain ``datas``."""
    path = tmp_path / f"log{next(_number)}"
    path.mkdir()
    wal, _ = open_wal(OsFileSystem(), path)
    entries = tuple(
        Entry(Index(index), Term(1), EntryKind.BATCH, 0, data) for index, data in enumerate(datas, 1)
    )
    wal.append_and_sync([StorageWrite(HardState(Term(1), NodeId("n1")), entries)])
    wal.close()
    return path


def run(*arguments: object) -> Result:
    """Run ``raftkv wal``, and assert that it exits without an unhandled exception."""
    result = CliRunner().invoke(main, ["wal", *map(str, arguments)])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


@given(st.lists(datas, min_size=1, max_size=6))
@example([batch(msgpack.packb([2, b"k", odd])) for odd in ODD_CONDITIONS])
@example([batch()[:-1] + DEEP, batch(DEEP), batch(b"\x93\x02\xc4\x01k" + DEEP)])
@examples(15)
def test_wal_dump_lists_arbitrary_entries_as_escaped_text_and_json(
    tmp_path: Path, datas: list[bytes]
) -> None:
    directory = write_log(tmp_path, datas)
    text_dump = run("dump", directory)
    assert text_dump.exit_code == 0, text_dump.output
    assert sum("ENTRY" in line for line in text_dump.stdout.splitlines()) == len(datas)
    assert "\x1b" not in text_dump.stdout
    json_dump = run("dump", directory, "--output", "json")
    assert json_dump.exit_code == 0, json_dump.output
    records = [json.loads(line) for line in json_dump.stdout.splitlines()]
    assert [line["data_bytes"] for line in records if line["type"] == "ENTRY"] == [
        len(data) for data in datas
    ]
    assert run("verify", directory).exit_code == 0


@given(st.data())
@examples(20)
def test_wal_commands_on_mutated_segment_succeed_or_fail_with_one_line(
    tmp_path: Path, data: st.DataObject
) -> None:
    directory = write_log(tmp_path, [b"one", b"two"])
    (segment,) = directory.glob("*.log")
    segment.write_bytes(data.draw(mutated_bytes(st.just(segment.read_bytes()))))
    for arguments in (["dump", directory], ["verify", directory], ["verify", directory, "--output", "json"]):
        result = run(*arguments)
        assert result.exit_code in (0, 1)
        assert result.exit_code == 0 or len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize("content", [b"", b"\xff\xfe\n" * 100, b"12\n34\n", bytes(1 << 20)], ids=len)
def test_locking_overwrites_arbitrary_lock_file_content_with_single_number(
    tmp_path: Path, content: bytes
) -> None:
    files = OsFileSystem()
    (tmp_path / "LOCK").write_bytes(content)
    lock = files.lock(tmp_path / "LOCK")
    assert (tmp_path / "LOCK").read_bytes().strip().isdigit()
    lock.release()
