"""``--prefix PREFIX`` for the commands that also take a key or a prefix as their argument.

``--prefix`` without a value says that the argument is a prefix, as in ``delete config/ --prefix``. Click's
options with an optional value can't be used for that: they take the value of ``--prefix=-a`` for an option.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from typing import Any

import click

from raftkv.cli.config_file import CommandLineOnlyOption
from raftkv.cli.output import escape_bytes

# This stands for the value of a ``--prefix`` that has none. No real argument can contain a NUL.
_NO_VALUE = "\0"


def prefix_option(what: str) -> Callable[[Any], Any]:
    """Return the option ``--prefix`` of a ``KeyPrefixCommand``. ``what`` is its help."""
    return click.option(
        "--prefix", "prefixes", cls=CommandLineOnlyOption, multiple=True, metavar="PREFIX", help=what
    )


def warn_about_wildcard(keys: bytes) -> None:
    """Warn if a key or a prefix ends like a pattern. It is still used as it is: keys may contain stars."""
    if keys.endswith(b"*"):
        prefix = shlex.quote(escape_bytes(keys.rstrip(b"*")))
        advice = f"For all keys that begin with {prefix}, use --prefix {prefix}"
        click.echo(f"Warning: * is no wildcard here, and only matches a star. {advice}", err=True)


class KeyPrefixCommand(click.Command):
    """A command with ``prefix_option``, and an optional argument in bytes that is named key or prefix.

    With the argument ``key``, the command gets ``key`` and ``prefix``, of which exactly one is None. With the
    argument ``prefix``, it only gets ``prefix``, which is empty if none is given.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        rest = super().parse_args(ctx, self._insert_prefix_placeholders(args))
        takes_key = "key" in (each.name for each in self.params if isinstance(each, click.Argument))
        argument = ctx.params["key" if takes_key else "prefix"]
        prefix = _resolve_prefix(ctx, ctx.params.pop("prefixes"), argument)
        if not takes_key:
            ctx.params["prefix"] = prefix or argument or b""
        elif prefix is None and argument is None:
            ctx.fail("Give either KEY or --prefix PREFIX.")
        else:
            ctx.params.update(key=argument if prefix is None else None, prefix=prefix)
        warn_about_wildcard(prefix or argument or b"")
        return rest

    def _insert_prefix_placeholders(self, args: list[str]) -> list[str]:
        """Return ``args``, with ``_NO_VALUE`` after each ``--prefix`` that has no value."""
        options = [each for each in self.params if isinstance(each, click.Option)]
        with_value = {name for each in options if not each.is_flag for name in each.opts}
        found = list(args)
        at = 0
        while at < len(found) and found[at] != "--":
            following = found[at + 1] if at + 1 < len(found) else "--"
            if found[at] == "--prefix" and (following.startswith("--") or following == "-h"):
                found.insert(at + 1, _NO_VALUE)
            at += 2 if found[at] in with_value else 1
        return found


def _resolve_prefix(ctx: click.Context, values: tuple[str, ...], argument: bytes | None) -> bytes | None:
    """Return the prefix that ``--prefix`` names, or None without that option. It fails rather than guess."""
    if not values:
        return None
    if len(values) > 1:
        ctx.fail("Give --prefix only once.")
    if values[0] == _NO_VALUE:
        # An empty argument may come from an unset variable, so it doesn't stand for all keys.
        if not argument:
            ctx.fail("--prefix needs a value, as in --prefix config/.")
        return argument
    if argument is not None:
        ctx.fail(
            f"Got both --prefix {values[0]!r} and the argument {os.fsdecode(argument)!r}. Give only one."
        )
    return os.fsencode(values[0])
