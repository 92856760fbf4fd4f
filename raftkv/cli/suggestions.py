"""Translates what people know from etcdctl, redis-cli and ``consul kv`` into commands of raftkv.

A translation is only shown, and never run. It has all arguments and options of the typed line. If one of them
has no counterpart, there is no translation, because leaving it out could change what the command does.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple

import click

# Each rule has a pattern, our command, and perhaps a remark. The first rule that fits is used. A pattern's
# words in lower case match in any case. A word in braces is an argument, and "..." matches all further ones.
_RULES: tuple[tuple[str, ...], ...] = (
    # These are from etcdctl, and from consul kv.
    ("get {key} --prefix", "list {key}"),
    ("get --prefix={key}", "list {key}"),
    ("get {key} --keys", "list {key} --keys-only --delimiter /"),
    ("get --keys", "list --keys-only --delimiter /"),
    ("get {key} --from-key", "list --start {key}"),
    ("get {key} --print-value-only", "get {key}"),
    ("get {key} {end}", "list --start {key} --end {end}"),
    ("put {key} {value} --cas --modify-index=0", "put {key} {value} --if-absent"),
    ("put {key} {value} --cas --modify-index={number}", "put {key} {value} --if-revision {number}"),
    ("put {key} @{file}", "put {key} -", "It reads the value from standard input: add < FILE."),
    ("del|delete|rm {key} --prefix", "delete --prefix {key}"),
    ("del|delete {key} --cas --modify-index={number}", "delete {key} --if-revision {number}"),
    ("del|remove|rm|unlink {key}", "delete {key}"),
    ("del {key} {other} ...", "delete {key}", "Run it for each key. For a range, add --end END."),
    ("watch {key} --rev={number} --prefix", "watch {key} --from {number}"),
    ("watch {key} --rev={number}", "watch --key {key} --from {number}"),
    ("txn --interactive", "txn --help"),
    ("lease timetolive {id} --keys", "lease get {id}"),
    ("lease timetolive {id}", "lease get {id}"),
    ("lease keep-alive {id} --once", "lease keepalive {id}"),
    ("lease keep-alive {id}", "lease keepalive {id}", "It renews the lease once."),
    ("elect {name} {value}", "election campaign {name} --value {value}"),
    ("elect {name} --listen", "election observe {name}"),
    ("endpoint status|health --cluster", "status --discover"),
    ("endpoint status|health", "status"),
    ("alarm list", "status"),
    ("compact|compaction|defrag ...", "status", "Nodes remove old history and free its space by themselves."),
    ("member add {id} --peer-urls={url}", "member add {id} {address}"),
    ("member update {id} --peer-urls={url}", "member move {id} {address}"),
    ("move-leader {id}", "transfer {id}"),
    ("snapshot save {file}", "backup {file}"),
    ("snapshot status|inspect {file}", "snapshot verify {file}"),
    ("snapshot restore ...", "restore --help"),
    ("user add|passwd ...", "user set --help"),
    # Click would suggest "set", which replaces what the user only wants to see.
    ("user get ...", "user list"),
    ("role get ...", "role list"),
    ("role add ...", "role set --help"),
    ("role grant-permission ...", "role grant --help"),
    ("auth enable", "user credentials required"),
    ("export {prefix}", "export --prefix {prefix}"),
    ("import @{file}", "import keys {file}"),
    ("import -", "import keys -"),
    ("version", "--version"),
    # These are from redis-cli.
    ("set {key} {value}", "put {key} {value}"),
    ("set {key} {value} nx", "put {key} {value} --if-absent"),
    ("set {key} {value} ex {time}", "put {key} {value} --ttl {time}s"),
    ("set {key} {value} px {time}", "put {key} {value} --ttl {time}ms"),
    ("set {key} {value} nx ex {time}", "put {key} {value} --if-absent --ttl {time}s"),
    ("set {key} {value} ex {time} nx", "put {key} {value} --if-absent --ttl {time}s"),
    ("set {key} {value} nx px {time}", "put {key} {value} --if-absent --ttl {time}ms"),
    ("set {key} {value} px {time} nx", "put {key} {value} --if-absent --ttl {time}ms"),
    ("setex {key} {time} {value}", "put {key} {value} --ttl {time}s"),
    ("setnx {key} {value}", "put {key} {value} --if-absent"),
    ("exists {key}", "get {key}", "It exits with 1 if the key doesn't exist."),
    ("keys {glob}", "list {start} --keys-only"),
    ("keys|scan|--scan --pattern={glob}", "list {start} --keys-only"),
    ("scan {cursor} match {glob} ...", "list {start} --keys-only"),
    ("scan {cursor}", "list --keys-only"),
    ("keys|scan|--scan", "list --keys-only"),
    ("dbsize", "list --count"),
    (
        "incr|incrby|decr|decrby ...",
        "txn -",
        'Its input is like {"then": [{"increment": {"key": "k", "by": 1}}]}.',
    ),
    ("hset {key} {field} {value}", "put {key}/{field} {value}", "Each field is a key of its own."),
    ("hget {key} {field}", "get {key}/{field}", "Each field is a key of its own."),
    ("hgetall {key}", "list {key}/", "Each field is a key of its own."),
    ("mget|mset ...", "txn --help"),
    ("ttl|pttl {key}", "get {key} --output json", "It shows the key's lease. Then run raftkv lease get ID."),
    ("expire {key} {time}", "put {key} VALUE --ttl {time}s", "A TTL is set together with the value."),
    ("ping", "health"),
    ("info ...", "status"),
    ("monitor", "watch"),
    ("slowlog ...", "slow"),
    ("lpush|rpush {name} {value}", "queue put {name} {value}"),
    # These are common in other tools.
    ("ls {prefix}", "list {prefix}"),
    ("ls", "list"),
    ("edit {key}", "put {key} -", "It reads the value from standard input. The dashboard has an editor."),
    ("whoami", "user list", "A user's token begins with raftkv~NAME~."),
)

# These are the names that other tools have for options.
_OTHER_OPTIONS = {
    "-o": "--output",
    "-w": "--output",
    "--write-out": "--output",
    "-i": "--interactive",
    "--recurse": "--prefix",
    "--count-only": "--count",
    "--prev-kv": "--prev",
    "--http-addr": "--endpoints",
    "--cacert": "--ca",
}
_OTHER_FLAGS = {"--detailed": ("--output", "json"), "--stale": ("--consistency", "stale")}

# These options take a value, whichever command they follow.
_WITH_VALUE = frozenset(
    {"--output", "--endpoints", "--ca", "--cert", "--token-file", "--timeout", "--limit", "--lease", "--ttl"}
    | {"--rev", "--modify-index", "--peer-urls", "--pattern", "--data-dir", "--consistency"}
)
_GLOB_START = re.compile(r"[^*?\[]*")
_FIELD = re.compile(r"\{(\w+)\}")


class _Line(NamedTuple):
    """A command line. The value of a flag is None."""

    words: list[str]
    options: dict[str, str | None]


def suggestion(root: click.Context, failed: click.Context, args: Sequence[str]) -> str:
    """Return a sentence with our command for ``args``, or "" if there is none, or ``args`` are ours already.

    ``args`` follow the program's name. ``failed`` is the context of the command that has rejected them.
    """
    typed = _parse(args, failed.command)
    if typed is None:
        return ""
    for words, options, remark in _candidates(typed):
        line = _with_options(root, words, options)
        if line is not None and line != list(args):
            return f"Did you mean this?\n\n  raftkv {shlex.join(line)}\n\n{remark}".rstrip()
    return ""


def command_for(name: str, own_names: Sequence[str]) -> str:
    """Return our command for the command ``name`` of another tool, or else ``name`` in lower case."""
    for pattern, ours, *_ in _RULES:
        names = pattern.split()[0].split("|")
        if name.lower() in names and name.lower() not in own_names:
            return ours.split()[0]
    return name.lower()


def _parse(args: Sequence[str], command: click.Command) -> _Line | None:
    """Separate words and options. Returns None if that is unclear, or if an option is repeated."""
    own = (each for each in command.params if isinstance(each, click.Option) and not each.is_flag)
    with_value = _WITH_VALUE.union(*(each.opts for each in own)) - {"--prefix"}
    line = _Line([], {})
    rest = iter(args)
    for argument in rest:
        if not argument.startswith("-") or argument in ("-", "--scan"):
            line.words.append(argument)
            continue
        name, has_value, text = argument.partition("=")
        # The long options of Consul have one dash.
        name = f"-{name}" if len(name) > 2 and name[1] != "-" else name
        name = _OTHER_OPTIONS.get(name, name)
        value = text if has_value else next(rest, None) if name in with_value else None
        name, value = _OTHER_FLAGS.get(name, (name, value))
        if name == "--" or name in line.options or (name in with_value and value is None):
            return None
        line.options[name] = value
    return line


def _candidates(typed: _Line) -> Iterator[tuple[list[str], dict[str, str | None], str]]:
    """Yield the words, the remaining options and the remark of each translation. The last one is literal."""
    words = typed.words[1:] if typed.words[:1] == ["kv"] else typed.words
    for pattern, ours, *remarks in _RULES:
        options = dict(typed.options)
        fields = _match(pattern, words, options)
        if fields is None:
            continue
        if "url" in fields:
            fields["address"] = fields["url"].rpartition("//")[2]
        if "glob" in fields:
            fields["start"] = _GLOB_START.findall(fields["glob"])[0]
            if fields["glob"] != fields["start"] + "*":
                remarks.append("It lists all keys with this prefix, because raftkv has no patterns.")
        yield [each.format_map(fields) for each in ours.split()], options, " ".join(remarks)
    if words:
        yield [words[0].lower(), *words[1:]], typed.options, ""


def _match(pattern: str, words: Sequence[str], options: dict[str, str | None]) -> dict[str, str] | None:
    """Return the fields of ``pattern``, or None if it doesn't fit. It removes its own ``options``."""
    fields: dict[str, str] = {}
    left = list(words)
    for part in pattern.split():
        if part == "...":
            left.clear()
            continue
        if part.startswith("--"):
            name, _, wanted = part.partition("=")
            if name not in options:
                return None
            given = options.pop(name) or ""
        elif left:
            wanted, given = part, left.pop(0)
        else:
            return None
        found = re.fullmatch(_FIELD.sub(r"(?P<\1>.*)", wanted), given, re.IGNORECASE | re.DOTALL)
        if found is None:
            return None
        fields |= found.groupdict()
    return None if left else fields


def _with_options(root: click.Context, words: list[str], options: dict[str, str | None]) -> list[str] | None:
    """Return ``words`` and ``options`` as one line, or None if we have no such command with these options."""
    if words[-1] in ("--help", "--version"):
        return words
    command: click.Command | None = root.command
    rest = list(words)
    while isinstance(command, click.Group) and rest:
        command = command.get_command(root, rest.pop(0))
    if command is None or isinstance(command, click.Group):
        return None
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    rest = list(takewhile(lambda word: not word.startswith("--"), rest))
    has_surplus = len(rest) > len(arguments) and all(each.nargs == 1 for each in arguments)
    if has_surplus or len(rest) < sum(each.required for each in arguments):
        return None
    # The options may belong to the program that such a command runs.
    if options and any(each.name == "command" for each in command.params):
        return None
    known = {name for each in command.params for name in each.opts}
    line = list(words)
    for typed, value in options.items():
        name = "--revision" if typed == "--rev" else typed
        if name not in known or name in line or (name == "--output" and value not in ("json", "table")):
            return None
        line += [name] if value is None else [name, value]
    return line
