"""``raftkv completion``: prints click's shell completion script."""

import click
from click.shell_completion import get_completion_class

COMPLETION_ENV_VAR = "_RAFTKV_COMPLETE"
SHELLS = ("bash", "zsh", "fish")


@click.command()
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a script for SHELL that completes commands and options.

    \b
    bash:  raftkv completion bash > ~/.local/share/bash-completion/completions/raftkv
    zsh:   raftkv completion zsh > "${fpath[1]}/_raftkv"
    fish:  raftkv completion fish > ~/.config/fish/completions/raftkv.fish

    Then start a new shell. To enable it only in this one, run eval "$(raftkv completion bash)". bash must be
    4.4 or newer.
    """
    completion_cls = get_completion_class(shell)
    assert completion_cls is not None
    completer = completion_cls(
        ctx.find_root().command, ctx_args={}, prog_name="raftkv", complete_var=COMPLETION_ENV_VAR
    )
    click.echo(completer.source())
