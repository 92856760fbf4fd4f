"""Converts keys to the environment variables of ``raftkv exec``.

Each key sets its name in capitals. A name that is a valid variable is also set as it is spelled. Adding a key
never takes a variable from a running command: it adds variables, changes values, or is refused.
"""

import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from raftkv import Item
from raftkv.base.setting_types import is_folder_marker
from raftkv.base.text import format_size_over_limit
from raftkv.cli.client_log import warn_on_stderr
from raftkv.cli.data.changes import is_sync_message
from raftkv.cli.output import CliError
from raftkv.client.encoding import encode_key

# Linux can't start a program with an environment variable longer than this.
_MAX_VARIABLE_BYTES = 128 << 10

# A variable is stored as "NAME=VALUE\0". A pointer to it also counts toward the total limit, ARG_MAX.
_DELIMITER_BYTES = len("=\0")
_POINTER_BYTES = 8

_VALID_VARIABLE = re.compile("[A-Za-z_][A-Za-z0-9_]*")


def build_variables(
    prefixes: Iterable[tuple[str, Mapping[str, Item]]], command: Sequence[str], current: Collection[str]
) -> dict[str, str]:
    """Return the variables for the keys of ``prefixes``, of which later ones take precedence.

    ``current`` names the variables of the running command. Raises ``CliError`` if the keys can't be
    converted.
    """
    spellings_by_name: dict[str, dict[str, bytes]] = {}
    for prefix, items in prefixes:
        for name, spellings in _convert_keys(items, prefix).items():
            # The spellings of earlier prefixes stay, with the new value.
            spellings_by_name[name] = (
                dict.fromkeys(spellings_by_name.get(name, ()), spellings[name]) | spellings
            )
    variables: dict[str, bytes] = {}
    copies: dict[str, bytes] = {}
    for name, spellings in spellings_by_name.items():
        for spelling, value in spellings.items():
            is_copy = spelling != name and value == spellings[name]
            (copies if is_copy else variables)[spelling] = value

    # Leave half of ARG_MAX for the arguments, the inherited variables and the copies.
    arg_max_bytes = os.sysconf("SC_ARG_MAX")
    if (size_bytes := _measure(variables)) > arg_max_bytes // 2:
        raise CliError(
            f"the environment variables would be {format_size_over_limit(size_bytes, arg_max_bytes // 2)}"
        )
    inherited = {name: os.fsencode(value) for name, value in os.environ.items() if name not in variables}
    argument_bytes = sum(len(os.fsencode(argument)) + 1 + _POINTER_BYTES for argument in command)
    # The last eighth is for the command, which passes its variables on to programs with other arguments.
    room_bytes = arg_max_bytes * 7 // 8 - size_bytes - _measure(inherited) - argument_bytes
    variables |= _choose_copies_that_fit(copies, room_bytes, current)
    return {name: os.fsdecode(value) for name, value in variables.items()}


def _measure(variables: Mapping[str, bytes]) -> int:
    """Return how many bytes of ARG_MAX the variables take."""
    return sum(
        len(name) + len(value) + _DELIMITER_BYTES + _POINTER_BYTES for name, value in variables.items()
    )


def _choose_copies_that_fit(
    copies: Mapping[str, bytes], room_bytes: int, current: Collection[str]
) -> dict[str, bytes]:
    """Return as many ``copies`` as fit. Raises ``CliError`` if one that is in ``current`` doesn't."""
    chosen: dict[str, bytes] = {}
    for name in sorted(copies, key=lambda name: (name not in current, len(name) + len(copies[name]))):
        room_bytes -= _measure({name: copies[name]})
        if room_bytes >= 0:
            chosen[name] = copies[name]
        elif name in current:
            raise CliError(
                f"the environment would have no room for {name} beside {name.upper()}: delete or shorten keys"
            )
    if omitted := sorted(copies.keys() - chosen.keys()):
        others = f" and {len(omitted) - 1} more" if len(omitted) > 1 else ""
        warn_on_stderr(f"Warning: the environment is full, so only capitals are set for {omitted[0]}{others}")
    return chosen


def _convert_keys(items: Mapping[str, Item], prefix: str) -> dict[str, dict[str, bytes]]:
    """Return the variables of one prefix, grouped by their name in capitals, which each group contains."""
    keys_by_name: dict[str, list[str]] = {}
    for key in sorted(items.keys() - {prefix}):
        # Skip the change descriptions that ``raftkv sync --message`` stores among the settings, and folders.
        if is_sync_message(items[key]) or is_folder_marker(encode_key(key), items[key].value):
            continue
        name = re.sub("[^A-Za-z0-9]", "_", key.removeprefix(prefix).lstrip("/")).upper()
        keys_by_name.setdefault(name, []).append(key)
        value = items[key].value
        if not name or b"\0" in value or len(name) + len(value) + _DELIMITER_BYTES > _MAX_VARIABLE_BYTES:
            raise CliError(
                f"the key {key!r} can't be a variable, which must have a nonempty name, no NUL byte, "
                "and at most 128 KiB"
            )
    return {
        name: {spelling: items[key].value for spelling, key in _choose_spellings(name, keys, prefix).items()}
        for name, keys in keys_by_name.items()
    }


def _choose_spellings(name: str, keys: Sequence[str], prefix: str) -> dict[str, str]:
    """Map variables to ``keys``, which all give ``name`` in capitals. Raises ``CliError`` if they collide."""
    own = {key.removeprefix(prefix): key for key in keys if _VALID_VARIABLE.fullmatch(key, len(prefix))}
    if len(keys) == 1:
        return {name: keys[0]} | own
    # A key needs the name in capitals if it has no spelling of its own, or if no other key sets that name.
    if colliding := [key for key in keys if key not in own.values() or name not in own]:
        first, second = sorted((colliding[0], next(key for key in keys if key != colliding[0])))
        raise CliError(f"the keys {first!r} and {second!r} would both be {name}: delete one")
    return own
