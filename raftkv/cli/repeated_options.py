"""Refuses an option that is given twice with different values, of which click would only use the last."""

from copy import copy
from typing import Any

import click


class OverridableOption(click.Option):
    """An option that neither selects nor guards data, so a later value may replace an earlier one."""


def refuse_repeated_options(command: click.Command) -> None:
    """Make ``command`` check its options before any of them has an effect, such as opening a file."""
    make_parser = command.make_parser

    def make_checking_parser(ctx: click.Context) -> Any:
        parser: Any = make_parser(ctx)
        parse_args = parser.parse_args

        def check_and_parse(args: list[str]) -> Any:
            # Shell completion parses incomplete command lines, which must not fail.
            if not ctx.resilient_parsing:
                _check(ctx, list(args))
            return parse_args(args)

        parser.parse_args = check_and_parse
        return parser

    command.make_parser = make_checking_parser  # type: ignore[method-assign]


def _check(ctx: click.Context, args: list[str]) -> None:
    """Parse ``args`` with copies of the options that collect all of their values."""
    parameters = [copy(parameter) for parameter in ctx.command.get_params(ctx)]
    options = [
        option
        for option in parameters
        if isinstance(option, click.Option) and not (option.multiple or isinstance(option, OverridableOption))
    ]
    for option in options:
        option.multiple = True
    values, _, _ = (
        click.Command(None, params=parameters, add_help_option=False).make_parser(ctx).parse_args(args)
    )
    for option in options:
        if len(set(values.get(str(option.name), ()))) > 1:
            names = " or ".join([option.opts[0], *option.secondary_opts])
            ctx.fail(f"Give {names} only once: the last one would replace the others. Nothing was done.")
