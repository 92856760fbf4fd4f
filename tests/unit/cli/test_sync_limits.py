"""Tests for the limits on the size, depth and expanded aliases of a source of ``raftkv sync``."""

import json
import tomllib
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.base.setting_types import StoredSetting
from raftkv.cli.data.sync import _require_no_key_collisions
from raftkv.cli.data.sync_sources import limits
from raftkv.cli.data.sync_sources.limits import MAX_DEPTH, MAX_SOURCE_BYTES, MAX_VALUES
from raftkv.cli.data.sync_sources.reading import read_sync_source
from raftkv.cli.data.sync_sources.yaml_export import settings_to_yaml
from raftkv.cli.output import CliError


def read(path: Path, text: str) -> dict[bytes, StoredSetting]:
    path.write_text(text, encoding="utf-8")
    return read_sync_source(path)


def create_sparse_file(path: Path, size_bytes: int) -> None:
    with path.open("wb") as file:
        file.truncate(size_bytes)


@pytest.mark.parametrize("name", ["s.yaml", "s.toml", "s.json"])
def test_huge_file_is_rejected_without_being_read_whole(tmp_path: Path, name: str) -> None:
    create_sparse_file(tmp_path / name, 1 << 40)
    for source in (tmp_path / name, tmp_path):
        with pytest.raises(CliError, match=r"more than 64\.0 MiB\. Nothing was changed"):
            read_sync_source(source)


@pytest.mark.parametrize("is_endless", [False, True])
def test_env_file_has_lower_size_limit(tmp_path: Path, is_endless: bool) -> None:
    if is_endless:
        (tmp_path / ".env").symlink_to("/dev/zero")
    else:
        create_sparse_file(tmp_path / ".env", (2 << 20) + 1)
    with pytest.raises(CliError, match=r"more than 2\.0 MiB"):
        read_sync_source(tmp_path / ".env")


def test_collision_check_needs_no_copy_of_long_name_for_each_slash() -> None:
    key = b"c/" + b"x" * (1 << 20) + b"/a" * (MAX_DEPTH - 1)
    tracemalloc.start()
    try:
        _require_no_key_collisions([b"c/other"], {key})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 * len(key)


@pytest.mark.parametrize(
    ("stored", "reason"),
    [
        ("c/Db", "c/Db would have both"),
        ("c/Db/port/tcp", "c/Db/port would have both"),
        ("c/db/host", "c/db and c/Db differ only"),
        ("c/Db/PORT", "c/Db/PORT and c/Db/port differ only"),
        ("c/ä/b", "c/ä and c/Ä differ only"),
    ],
)
def test_collision_check_finds_parents_children_and_other_cases(stored: str, reason: str) -> None:
    desired = {key.encode() for key in ("c/Db/port", "c/Db-2/port", "c/Db.old", "c/Ä/a")}
    _require_no_key_collisions([b"c/D", b"c/Db/", b"c/Db/host", b"c/Db/ports", b"c/db-3", b"d"], desired)
    with pytest.raises(CliError, match=reason):
        _require_no_key_collisions([stored.encode()], desired)


def test_files_of_directory_count_together_except_hidden_ones(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"x" * 100)
    create_sparse_file(tmp_path / ".b", MAX_SOURCE_BYTES - 50)
    assert list(read_sync_source(tmp_path)) == [b"a"]
    (tmp_path / ".b").rename(tmp_path / "b")
    with pytest.raises(CliError, match=r"more than 64\.0 MiB"):
        read_sync_source(tmp_path)


@pytest.mark.parametrize("template", ["[{}]", "{{<<: [{}]}}"])
def test_yaml_aliases_count_as_if_expanded(tmp_path: Path, template: str) -> None:
    lines = ["a0: &a0 {x: 1}"]
    lines += [f"a{n}: &a{n} " + template.format(",".join([f"*a{n - 1}"] * 10)) for n in range(1, 12)]
    assert len(read(tmp_path / "s.yaml", "\n".join(lines[:3]))) == 3
    with pytest.raises(CliError, match="more than 100,000 values once the alias in line 6 is expanded"):
        read(tmp_path / "s.yaml", "\n".join(lines))


def test_aliases_of_long_text_count_with_its_size(tmp_path: Path) -> None:
    text = f"a: &a {'x' * 10_000}\nb: &b [{'*a,' * 100}]\nc: [{'*b,' * 100}]"
    with pytest.raises(CliError, match=r"more than 64\.0 MiB once the alias in line 3"):
        read(tmp_path / "s.yaml", text)


def test_alias_within_its_own_anchor_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(CliError, match="line 2: an alias refers to a value that contains it"):
        read(tmp_path / "s.yaml", "a: &a\n  b: *a")


def test_long_name_counts_for_each_key_below_it(tmp_path: Path) -> None:
    with pytest.raises(CliError, match=r"more than 64\.0 MiB"):
        read(tmp_path / "s.json", json.dumps({"x" * 100_000: dict.fromkeys(map(str, range(1000)), 1)}))


@pytest.mark.parametrize(
    ("name", "nest"),
    [
        ("s.yaml", lambda depth: "{a: " * depth + "1" + "}" * depth),
        ("s.json", lambda depth: '{"a":' + "[" * (depth - 1) + "1" + "]" * (depth - 1) + "}"),
        ("s.json", lambda depth: json.dumps({"/".join("a" * depth): 1})),
        ("s.toml", lambda depth: ".".join("a" * depth) + " = 1.5"),
        ("s.env", lambda depth: "/".join("a" * depth) + "=1"),
    ],
)
@pytest.mark.slow
def test_depth_is_limited(tmp_path: Path, name: str, nest: Callable[[int], str]) -> None:
    assert len(read(tmp_path / name, nest(MAX_DEPTH))) == 1
    for depth in (MAX_DEPTH + 1, 2000):
        with pytest.raises(CliError, match="more than 100 levels deep"):
            read(tmp_path / name, nest(depth))


@pytest.mark.slow
def test_depth_of_directory_is_limited(tmp_path: Path) -> None:
    deepest = tmp_path.joinpath(*"a" * (MAX_DEPTH - 1))
    deepest.mkdir(parents=True)
    (deepest / "b").touch()
    assert len(read_sync_source(tmp_path)) == 1
    (deepest / "c").mkdir()
    with pytest.raises(CliError, match="more than 100 levels deep"):
        read_sync_source(tmp_path)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a" + ".a" * 20_000 + "=1", "levels deep"),
        ("b = '\\'\n[a" + ' . \'a\'."\\""' * 10_000 + "]", "levels deep"),
        (f"a = [{'{},' * 2 * MAX_VALUES}]", "100,000 values"),
    ],
    ids=["name", "table", "array"],
)
def test_toml_that_would_exhaust_memory_does_not_reach_parser(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, reason: str
) -> None:
    monkeypatch.delattr(tomllib, "loads")
    with pytest.raises(CliError, match=reason):
        read(tmp_path / "s.toml", text)


@pytest.mark.slow
def test_punctuation_in_strings_comments_and_numbers_is_no_nesting(tmp_path: Path) -> None:
    dots = "." * 4 * MAX_VALUES
    text = (
        f"# it's {dots}\na = '{dots}\\'\nb = \"\\\"{dots}\"\nc = '''\n'{dots}''''\nd = \"\"\"\n{dots}\"\"\"\n"
    )
    text += f"e = [{'1.5, ' * 200}]\n" + "".join(f"f.g{n} = 1.5\n" for n in range(200))
    assert len(read(tmp_path / "s.toml", text)) == 205
    assert len(read(tmp_path / "s.json", json.dumps({"a": "\\", "b": f'"{dots}'}))) == 2


@pytest.mark.parametrize("name", ["s.yaml", "s.toml", "s.json", "s.env", ""])
def test_number_of_values_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    def create(count: int) -> Path:
        values = {f"k{number}": 1 for number in range(count)}
        if not name:
            for key in values:
                (tmp_path / key).touch()
        elif name in ("s.yaml", "s.json"):
            (tmp_path / name).write_text(json.dumps(values), encoding="utf-8")
        else:
            (tmp_path / name).write_text("".join(f"{key}=1\n" for key in values), encoding="utf-8")
        return tmp_path / name

    monkeypatch.setattr(limits, "MAX_VALUES", 20)
    assert len(read_sync_source(create(20))) == 20
    with pytest.raises(CliError, match=r"exceeds a fixed limit: it has more than .* values"):
        read_sync_source(create(21))


def test_yaml_export_refuses_what_sync_could_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_VALUES", 20)
    with pytest.raises(CliError, match=r"values\. Nothing was exported"):
        settings_to_yaml({b"k%d" % number: StoredSetting(b"v") for number in range(21)})
