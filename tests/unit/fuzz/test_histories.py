"""Fuzz tests for the history files that ``raftkv verify`` reads."""

import json
from pathlib import Path
from random import Random
from typing import Any

import pytest
from click.testing import CliRunner, Result
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.cli import main
from raftkv.verify.jsonl import BadHistory, read_history, write_history
from tests.support.fuzz.mutations import mutated_bytes
from tests.support.scale import examples
from tests.support.verify.histories import generate_history

NUMBERS = st.integers(-2, 5) | st.floats() | st.sampled_from([10**30, 10**400, -(10**400), 2**63, 1e308])
SCALARS = st.none() | st.booleans() | NUMBERS | st.text(max_size=4) | st.sampled_from(["\ud800", "k", "YQ=="])
ANYTHING = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=6,
)
RESULTS = st.fixed_dictionaries(
    {},
    optional={
        "revision": NUMBERS,
        "version": NUMBERS,
        "deleted": st.sampled_from([0, 1]),
        "refused": st.just(True),
        "mod_revision": NUMBERS,
        "found": st.booleans(),
        "value": st.sampled_from(["v", "\ud800"]),
        "items": st.lists(
            st.fixed_dictionaries({"key": st.just("k")}, optional={"version": NUMBERS}), max_size=2
        ),
        "more": st.booleans(),
    },
)
# Mostly valid lines, so that validation gets past the first checks.
DOCUMENTS = st.fixed_dictionaries(
    {
        "client": st.sampled_from(["c1", "c1", "c2", "\ud800", "\x1b[31m"]),
        "op": st.sampled_from(["put", "put", "delete", "get", "list", "cas", "no"]),
        "call": st.just(0.5) | NUMBERS,
        "outcome": st.sampled_from(["ok", "ok", "fail", "unknown"]),
    },
    optional={
        "return": st.just(1) | NUMBERS,
        "key": st.sampled_from(["k", "l", "\ud800"]),
        "key_base64": st.sampled_from(["/w==", "&", "YQ=="]),
        "value": st.sampled_from(["1", "2"]),
        "condition": st.sampled_from(["exists", "absent", "revision_in", "never"]),
        "revisions": st.lists(NUMBERS, max_size=2),
        "limit": NUMBERS,
        "stale": st.booleans(),
        "reverse": st.booleans(),
        "result": RESULTS | ANYTHING,
    },
)
VALID_HISTORIES = st.integers(0, 2**32).map(
    lambda seed: "".join(
        write_history(generate_history(Random(seed), 6, keys=2, lost=0.2, overlap=3))
    ).encode()
)
LINES = (
    DOCUMENTS.map(json.dumps)
    | ANYTHING.map(json.dumps)
    | st.text(st.characters(codec="utf-8", exclude_characters="\n\r"), max_size=20)
)


@pytest.mark.slow
@given(st.lists(LINES, min_size=1, max_size=4))
@examples(150)
def test_read_history_round_trips_arbitrary_lines_or_raises_error_with_line_number(lines: list[str]) -> None:
    try:
        read = read_history(lines)
    except BadHistory as error:
        message = str(error)
    else:
        assert len(read) == sum(bool(line.strip()) for line in lines)
        assert read_history(write_history(read)) == read
        return
    assert message.startswith("line ")
    assert message.partition(":")[0].removeprefix("line ").isdigit()


def run(path: Path, content: bytes) -> Result:
    """Run ``raftkv verify`` on ``content``, and assert that it exits with 0, 1 or 2 without a traceback."""
    path.write_bytes(content)
    result = CliRunner().invoke(main, ["verify", str(path), "--timeout", "1s", "--html", str(path) + ".html"])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    assert result.exit_code in (0, 1, 2)
    return result


@pytest.mark.slow
@given(
    mutated_bytes(VALID_HISTORIES)
    | st.lists(DOCUMENTS.map(json.dumps), max_size=3).map(lambda lines: "\n".join(lines).encode())
)
@example(
    b'{"client": "c", "op": "put", "key": "a", "value": "1", "call": 1' + b"0" * 400 + b', "outcome": "fail"}'
)
@example(
    b'{"client": "\\ud800", "op": "put", "key": "a", "value": "1", "call": 0, "return": 1, "outcome": "ok",'
    b' "result": {"revision": 2}}'
)
@example(
    b'{"client": "c", "op": "put", "key": "a", "value": "1", "call": 0, "return": 1, "outcome": "ok",'
    b' "result": {"revision": 100000000000000}}'
)
@example(
    b'{"client": "c", "op": "list", "limit": 1' + b"0" * 30 + b', "call": 0, "return": 1, "outcome": "ok",'
    b' "result": {"items": [{"key": "a"}]}}'
)
@examples(60)
def test_verify_exits_without_traceback_on_arbitrary_file(tmp_path: Path, content: bytes) -> None:
    result = run(tmp_path / "history.jsonl", content)
    if result.exit_code == 2:
        assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ({"call": 10**400}, "line 1: "),
        ({"return": 10**400}, "line 1: "),
        ({"client": "\ud800"}, "line 1: "),
        ({"op": "\ud800"}, "line 1: "),
        ({"\ud800": 1}, "line 1: "),
    ],
    ids=["call", "return", "client", "op", "field"],
)
def test_verify_rejects_huge_timestamps_and_lone_surrogates_with_line_number(
    tmp_path: Path, content: dict[str, Any], says: str
) -> None:
    line = {"client": "c", "op": "put", "key": "a", "value": "1", "call": 0, "return": 1, "outcome": "fail"}
    result = run(tmp_path / "history.jsonl", json.dumps(line | content).encode())
    assert result.exit_code == 2
    assert says in result.stderr
