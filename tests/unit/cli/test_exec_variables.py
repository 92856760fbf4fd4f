"""Tests that a new key takes no variable from ``raftkv exec``, and that second spellings block no start."""

import os
from collections.abc import Collection, Iterator, Mapping
from itertools import combinations
from unittest.mock import patch

import pytest

from raftkv import Item
from raftkv.cli.coordination.variables import build_variables
from raftkv.cli.output import CliError

ARG_MAX = 80_000


@pytest.fixture(autouse=True)
def small_environment() -> Iterator[None]:
    with patch.dict(os.environ, clear=True), patch.object(os, "sysconf", return_value=ARG_MAX):
        yield


def build(values: Mapping[str, str], current: Collection[str] = (), argument: str = "") -> dict[str, str]:
    items = {key: Item(key, value.encode(), 1, 1, 1) for key, value in values.items()}
    prefixes = [(prefix, {k: v for k, v in items.items() if k.startswith(prefix)}) for prefix in ("a/", "b/")]
    return build_variables(prefixes, ["work", argument], current)


def test_adding_any_key_keeps_all_variables_or_is_refused() -> None:
    keys = [prefix + name for prefix in ("a/", "b/") for name in ("db_host", "DB_host", "DB_HOST", "db/host")]
    accepted: dict[frozenset[str], dict[str, str]] = {}
    for count in range(len(keys) + 1):
        for chosen in combinations(keys, count):
            try:
                accepted[frozenset(chosen)] = build({key: key for key in chosen})
            except CliError:
                assert count > 1
    assert len(accepted) == 64
    for fewer, before in accepted.items():
        last_prefix = max((key[:2] for key in fewer), default="")
        assert all(value.startswith(last_prefix) for value in before.values())
        for more, after in accepted.items():
            assert not fewer <= more or before.keys() <= after.keys(), (fewer, more)


def test_second_spellings_do_not_count_toward_the_limit(capsys: pytest.CaptureFixture[str]) -> None:
    assert build({"a/big": "x" * 30_000}).keys() == {"BIG", "big"}
    assert not capsys.readouterr().err
    with pytest.raises(CliError, match="the environment variables would be"):
        build({"a/big": "x" * (ARG_MAX // 2)})


@pytest.mark.parametrize(
    ("size", "inherited", "argument"), [(39_000, 0, 0), (25_000, 25_000, 0), (25_000, 0, 25_000)]
)
def test_largest_second_spellings_are_left_out_of_a_full_environment(
    capsys: pytest.CaptureFixture[str], size: int, inherited: int, argument: int
) -> None:
    os.environ["INHERITED"] = "x" * inherited
    variables = build({"a/big": "x" * size, "a/small": "x"}, argument="x" * argument)
    assert variables.keys() == {"BIG", "SMALL", "small"}
    assert "only capitals are set for big" in capsys.readouterr().err


def test_running_command_keeps_its_second_spellings_in_a_full_environment() -> None:
    values = {"a/big": "x" * 32_000}
    current = build(values)
    assert build(values | {"a/new": "x" * 4_000}, current).keys() == {"BIG", "big", "NEW"}
    with pytest.raises(CliError, match="no room for big beside BIG"):
        build(values | {"a/new": "x" * 7_000}, current)
