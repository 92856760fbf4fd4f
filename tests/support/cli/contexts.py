"""Click contexts for every command and subcommand."""

from collections.abc import Iterator

import click

from raftkv.cli import main


def walk_contexts(command: click.Command, context: click.Context) -> Iterator[click.Context]:
    yield context
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from walk_contexts(child, click.Context(child, info_name=name, parent=context))


ALL_CONTEXTS = list(walk_contexts(main, click.Context(main, info_name="raftkv")))
