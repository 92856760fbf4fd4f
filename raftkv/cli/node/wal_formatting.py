"""Formats the log's records and their commands for ``raftkv wal dump``, as JSON or in words."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftkv.base.text import format_count
from raftkv.cli.output import escape_bytes
from raftkv.client.encoding import decode_field, encode_field
from raftkv.consensus.membership import decode_membership, encode_membership
from raftkv.state_machine.commands.commands import decode, decode_batch

MAX_SHOWN_COMMANDS = 4
_NESTED_COMMAND_FIELDS = ("then", "otherwise", "commands")

# At most this many bytes are shown of a command that can't be read.
_MAX_SHOWN_BYTES = 200


def record_to_json(line: Any) -> dict[str, Any]:
    detail = {key: value for key, value in line.detail.items() if key != "data"}
    place = {"file": line.file, "offset": line.offset, "size_bytes": line.size_bytes, "batch": line.batch}
    shown = {**place, "type": line.type.name, **detail}
    data = line.detail.get("data")
    if isinstance(data, bytes):
        shown["data_bytes"] = len(data)
    if line.detail.get("kind") == "CONFIG":
        shown["membership"] = _format_membership(data)
    elif isinstance(data, bytes):
        shown["from"], shown["commands"] = describe_batch(data)
    return shown


def format_record(detail: Mapping[str, Any]) -> str:
    words = [f"{key}={value}" for key, value in detail.items() if key != "data" and value is not None]
    data = detail.get("data")
    if not data:
        return " ".join(words)
    if detail.get("kind") == "CONFIG" and (membership := _format_membership(data)):
        return " ".join([*words, "; ".join(membership)])
    sender, commands = describe_batch(data)
    if commands is None:
        return " ".join([*words, f"data={len(data)}B (in a form this version can't read)"])
    return " ".join([*words, f"from={sender}:", format_commands(commands)])


def _format_membership(data: bytes) -> list[str] | None:
    """Return the lines of a membership entry (docs/internals/protocol.md), or None if it can't be read."""
    try:
        return encode_membership(decode_membership(data)).decode().splitlines()[1:]
    except ValueError:
        return None


def describe_batch(data: bytes) -> tuple[str | None, list[dict[str, Any]] | None]:
    """Return a batch's id (node.incarnation.sequence) and commands, or (None, None) if it can't be read."""
    if not data:
        return None, []
    try:
        logged = decode_batch(data)
    except ValueError:
        return None, None
    return f"{logged.node}.{logged.incarnation}.{logged.seq}", [
        command_to_json(each) for each in logged.commands
    ]


def command_to_json(command: memoryview) -> dict[str, Any]:
    """Describe an encoded command as JSON (see ``Record.describe``).

    Bytes that aren't UTF-8 are in ``NAME_base64``. A command that only another version can read is
    ``unknown``, with its first bytes in hexadecimal.
    """
    try:
        return _convert_bytes_fields(decode(command).describe())
    except ValueError:
        return {"op": "unknown", "command": command[:_MAX_SHOWN_BYTES].hex()}


def _convert_bytes_fields(described: Mapping[str, Any]) -> dict[str, Any]:
    shown: dict[str, Any] = {}
    for name, value in described.items():
        if isinstance(value, bytes):
            shown |= encode_field(name, value)
        elif isinstance(value, list):
            shown[name] = [_convert_bytes_fields(each) if isinstance(each, dict) else each for each in value]
        else:
            shown[name] = _convert_bytes_fields(value) if isinstance(value, dict) else value
    return shown


def format_commands(commands: list[dict[str, Any]]) -> str:
    """Describe the first commands, separated by semicolons, without their values."""
    shown = "; ".join(" ".join(_format_command_parts(command)) for command in commands[:MAX_SHOWN_COMMANDS])
    more = len(commands) - MAX_SHOWN_COMMANDS
    return f"{shown}; and {more} more" if more > 0 else shown


def _format_command_parts(command: Mapping[str, Any]) -> Iterator[str]:
    op = command["op"]
    if op == "unknown":
        yield f"unknown {command['command']}"
        return

    # A command that only adds a user or an idempotency key is shown as a prefix of the command that it wraps.
    if "command" in command:
        wrapper = f"as {escape_bytes(str(command['user']).encode())}" if "user" in command else "once"
        yield f"{wrapper}: {format_commands([command['command']])}"
        return
    yield op.replace("_", " ")
    for name in ("key", "start", "end"):
        if name in command or f"{name}_base64" in command:
            yield ("to " if name == "end" else "") + escape_bytes(decode_field(command, name))
    if op == "put":
        yield f"({len(decode_field(command, 'value'))} B)"
    if condition := command.get("condition"):
        yield f"if {condition['kind']} {','.join(map(str, condition['revisions']))}".rstrip()
    if "part" in command:
        yield f"[{format_commands([command['part']])}]"
    yield from (f"{name}={value}" for name, value in command.items() if type(value) is int and value)
    if "compares" in command:
        yield f"if {format_count(len(command['compares']), 'comparison')}"
    for name in _NESTED_COMMAND_FIELDS:
        if command.get(name):
            yield f"{'' if name == 'commands' else name + ' '}[{format_commands(command[name])}]"
