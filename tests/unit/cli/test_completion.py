"""Tests for ``raftkv completion`` and the shell completion suggestions."""

from click.testing import CliRunner

from raftkv.cli import COMMANDS, main


def get_completions(shell: str, words: str, at: int) -> list[str]:
    """Request completions for word number ``at``, as a shell's script does. The program is word 0."""
    env = {"_RAFTKV_COMPLETE": f"{shell}_complete", "COMP_WORDS": words, "COMP_CWORD": str(at)}
    result = CliRunner().invoke(main, [], prog_name="raftkv", env=env)
    assert result.exit_code == 0
    return result.output.splitlines()


def test_unsupported_shell_is_usage_error() -> None:
    assert CliRunner().invoke(main, ["completion", "tcsh"]).exit_code == 2


def test_completion_suggests_commands_subcommands_options_and_choices() -> None:
    names = [name for section in COMMANDS.values() for name in section]
    assert get_completions("bash", "raftkv ", 1) == [f"plain,{name}" for name in names]
    assert get_completions("bash", "raftkv election re", 2) == ["plain,resign"]
    assert "plain,--lease" in get_completions("bash", "raftkv put --", 2)
    assert get_completions("bash", "raftkv get k --output ", 4) == ["plain,table", "plain,json"]
    assert get_completions("bash", "raftkv txn ", 2) == ["file,"]
    assert get_completions("zsh", "raftkv healt", 1)[:2] == ["plain", "health"]
