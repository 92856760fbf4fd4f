"""Tests for how ``raftkv serve`` combines its config file with the environment."""

from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.cli import main
from raftkv.server import process


@pytest.fixture(autouse=True)
def _directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("used", "also-used", "empty"):
        Path(name).mkdir()
    Path("used/IDENTITY").touch()
    Path("also-used/IDENTITY").touch()
    Path("empty/lost+found").mkdir()
    Path("link").symlink_to("used")


def run_serve(line: str, *arguments: str, **variables: str) -> tuple[Result, Path | None]:
    """Return the result, and the data directory if the node has started."""
    Path("raftkv.toml").write_text(f"[serve]\n{line}\n")
    with patch.object(process, "serve") as serve, patch("raftkv.base.logs.configure_logging"):
        result = CliRunner().invoke(main, ["--config", "raftkv.toml", "serve", *arguments], env=variables)
    return result, serve.call_args.args[0].data_dir if serve.called else None


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("line", "state", "expected"),
    [
        ("", "empty", "empty"),
        ("", "used", "used"),
        ("", "empty:missing", "empty"),
        ("", "empty:used", "used"),
        ('data-dir = "new"', "empty", "new"),
        ('data-dir = "link/"', "used", "link"),
        ('data-dir = "used"', "also-used:used", "used"),
    ],
)
def test_data_directory_comes_from_file_or_state_directory(line: str, state: str, expected: str) -> None:
    assert run_serve(line, STATE_DIRECTORY=state)[1] == Path(expected)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("line", "state", "other"),
    [
        ('data-dir = "used/new"', "used", "used/new"),
        ('data-dir = "also-used"', "empty:used", "also-used"),
        ("", "used:also-used", "also-used"),
    ],
)
def test_node_refuses_to_ignore_data_in_state_directory_until_told(line: str, state: str, other: str) -> None:
    result, data_dir = run_serve(line, STATE_DIRECTORY=state)
    assert (result.exit_code, data_dir) == (EXIT_CONFIG, None)
    assert {"used", other} <= {word.strip(".,") for word in result.output.split()}
    assert run_serve(line, STATE_DIRECTORY=state, RAFTKV_DATA_DIR=other)[1] == Path(other)
    assert run_serve(line, "--data-dir", other, STATE_DIRECTORY=state)[1] == Path(other)


def test_data_directory_named_restored_is_not_mistaken_for_data_of_state_directory() -> None:
    Path("empty/restored").mkdir()
    Path("empty/restored/IDENTITY").touch()
    assert run_serve('data-dir = "empty/restored"', STATE_DIRECTORY="empty")[1] == Path("empty/restored")


def test_data_directory_is_required_without_state_directory() -> None:
    result, _ = run_serve("", STATE_DIRECTORY="")
    assert result.exit_code == 2
    assert "Missing option '--data-dir'" in result.output


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("option", "in_file", "same", "different"),
    [
        ("data-dir", '"used/"', "link", "secret"),
        ("listen", '"[::1]:8001"', "[0::1]:8001", "[::1]:8002"),
        ("cluster", '"n1=a:1,n2=b:1"', "n2=b:1, n1=a:1", "n1=secret:1"),
        ("allow-host", '["a", "B"]', "b,a", "secret"),
        ("advertise", '"http://a:1/"', "http://a:1", "http://secret:1"),
        ("quota-bytes", '"1GiB"', "1024MiB", "2GiB"),
        ("request-timeout", "2", "2000ms", "3s"),
        ("websocket", "false", "0", "true"),
    ],
)
def test_variable_warns_only_if_it_overrides_different_value(
    option: str, in_file: str, same: str, different: str, caplog: pytest.LogCaptureFixture
) -> None:
    variable = f"RAFTKV_{option.upper().replace('-', '_')}"
    others = {"RAFTKV_DATA_DIR": "used", "RAFTKV_ID": "n1", "RAFTKV_CLUSTER": "n1=a:1"}
    assert run_serve(f"{option} = {in_file}", **others | {variable: same})[1]
    assert not caplog.messages
    assert run_serve(f"{option} = {in_file}", **others | {variable: different})[1]
    (message,) = caplog.messages
    assert message.endswith(f"remove one of them variable={variable} option={option}")


@pytest.mark.parametrize("in_file", ['"nonsense"', "[1]"])
def test_overridden_invalid_value_only_warns(in_file: str, caplog: pytest.LogCaptureFixture) -> None:
    lines = f"listen = {in_file}\nheartbeat = {in_file}"
    assert run_serve(lines, RAFTKV_DATA_DIR="used", RAFTKV_LISTEN="a:1", RAFTKV_HEARTBEAT="40ms")[1]
    assert len(caplog.messages) == 2


def test_command_line_overrides_without_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert run_serve('data-dir = "a"', "--data-dir", "b", RAFTKV_DATA_DIR="c")[1] == Path("b")
    assert not caplog.messages
