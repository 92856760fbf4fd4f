"""JSON and text formatting of WAL records and their commands, for ``raftkv wal dump``.

A record's ``detail`` holds its fields. For a log entry, ``detail["data"]`` is the payload: the cluster's
membership in a CONFIG entry, or a batch of commands in a BATCH entry. That batch is unrelated to
``record.batch``, which numbers the WAL's disk writes.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from raftkv.base.text import format_count
from raftkv.cli.output import escape_bytes
from raftkv.client.encoding import decode_bytes_field, encode_bytes_field
from raftkv.consensus.membership import decode_membership, encode_membership
from raftkv.state_machine.commands.commands import decode, decode_batch

MAX_SHOWN_COMMANDS = 4
# Fields that hold a list of commands: a transaction's two branches, and the contents of a batch request.
_NESTED_COMMAND_FIELDS = ("then", "otherwise", "commands")

# The maximum number of bytes shown of an undecodable command.
_MAX_SHOWN_BYTES = 200


class _DecodedCommandBatch(NamedTuple):
    # ``node.incarnation.seq`` (see ``BatchId``), or None if the payload is empty or undecodable.
    batch_id: str | None

    # The commands as JSON objects. None if the payload is undecodable.
    commands: list[dict[str, Any]] | None


def record_to_json(record: Any) -> dict[str, Any]:
    """Convert a ``storage.inspect.WalDumpRow`` to a JSON object, decoding its payload."""
    detail = {key: value for key, value in record.detail.items() if key != "data"}
    position = {
        "file": record.file,
        "offset": record.offset,
        "size_bytes": record.size_bytes,
        "batch": record.batch,
    }
    document = {**position, "type": record.type.name, **detail}
    payload = record.detail.get("data")
    if isinstance(payload, bytes):
        document["data_bytes"] = len(payload)
    if record.detail.get("kind") == "CONFIG":
        document["membership"] = _decode_membership_lines(payload)
    elif isinstance(payload, bytes):
        command_batch = decode_batch_for_display(payload)
        document["from"] = command_batch.batch_id
        document["commands"] = command_batch.commands
    return document


def format_record_detail(detail: Mapping[str, Any]) -> str:
    """Format a record's fields and a summary of its payload as one line of text."""
    words = [f"{key}={value}" for key, value in detail.items() if key != "data" and value is not None]
    payload = detail.get("data")
    if not payload:
        return " ".join(words)
    if detail.get("kind") == "CONFIG" and (membership := _decode_membership_lines(payload)):
        return " ".join([*words, "; ".join(membership)])
    batch_id, commands = decode_batch_for_display(payload)
    if commands is None:
        return " ".join([*words, f"data={len(payload)}B (in a form this version can't read)"])
    return " ".join([*words, f"from={batch_id}:", format_commands(commands)])


def _decode_membership_lines(data: bytes) -> list[str] | None:
    """Return the lines of a membership entry (docs/internals/protocol.md), or None if it is undecodable."""
    try:
        # The round trip validates the data. The first line is dropped, because it only names the format.
        return encode_membership(decode_membership(data)).decode().splitlines()[1:]
    except ValueError:
        return None


def decode_batch_for_display(data: bytes) -> _DecodedCommandBatch:
    """Decode a log entry's batch of commands. An undecodable payload doesn't raise."""
    if not data:
        return _DecodedCommandBatch(batch_id=None, commands=[])
    try:
        batch = decode_batch(data)
    except ValueError:
        return _DecodedCommandBatch(batch_id=None, commands=None)
    batch_id = f"{batch.node}.{batch.incarnation}.{batch.seq}"
    return _DecodedCommandBatch(batch_id, [command_to_json(command) for command in batch.commands])


def command_to_json(encoded_command: memoryview) -> dict[str, Any]:
    """Convert an encoded command to a JSON object (see ``CommandStruct.describe``).

    A bytes field that isn't valid UTF-8 is emitted as ``NAME_base64``. A command that this version can't
    decode gets the op ``unknown``, with its first bytes in hexadecimal.
    """
    try:
        return _bytes_fields_to_json(decode(encoded_command).describe())
    except ValueError:
        return {"op": "unknown", "command": encoded_command[:_MAX_SHOWN_BYTES].hex()}


def _bytes_fields_to_json(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Recursively replace bytes values with their JSON representation."""
    converted: dict[str, Any] = {}
    for name, value in fields.items():
        if isinstance(value, bytes):
            converted |= encode_bytes_field(name, value)
        elif isinstance(value, list):
            converted[name] = [
                _bytes_fields_to_json(item) if isinstance(item, dict) else item for item in value
            ]
        else:
            converted[name] = _bytes_fields_to_json(value) if isinstance(value, dict) else value
    return converted


def format_commands(commands: list[dict[str, Any]]) -> str:
    """Summarize up to ``MAX_SHOWN_COMMANDS`` commands, separated by semicolons. Puts omit their values."""
    summary = "; ".join(" ".join(_iter_command_phrases(command)) for command in commands[:MAX_SHOWN_COMMANDS])
    omitted = len(commands) - MAX_SHOWN_COMMANDS
    return f"{summary}; and {omitted} more" if omitted > 0 else summary


def _iter_command_phrases(command: Mapping[str, Any]) -> Iterator[str]:
    """Yield the summary of a command from ``command_to_json``, such as "put", "a", "(3 B)", "lease=7"."""
    op = command["op"]
    if op == "unknown":
        yield f"unknown {command['command']}"
        return

    # A wrapper adds a user ("as NAME") or an idempotency key ("once") to another command.
    if "command" in command:
        wrapped_command = command["command"]
        prefix = f"as {escape_bytes(str(command['user']).encode())}" if "user" in command else "once"
        yield f"{prefix}: {format_commands([wrapped_command])}"
        return
    yield op.replace("_", " ")
    yield from _iter_argument_phrases(command)


def _iter_argument_phrases(command: Mapping[str, Any]) -> Iterator[str]:
    for name in ("key", "start", "end"):
        if name in command or f"{name}_base64" in command:
            key_text = escape_bytes(decode_bytes_field(command, name))
            yield f"to {key_text}" if name == "end" else key_text
    if command["op"] in ("put", "put_keeping_ttl", "put_with_remaining_ttl"):
        value_size = len(decode_bytes_field(command, "value"))
        yield f"({value_size} B)"
    if condition := command.get("condition"):
        yield f"if {condition['kind']}"
        if condition["revisions"]:
            yield ",".join(map(str, condition["revisions"]))
    # An import from etcd is split into parts, and each command wraps one of them.
    if "part" in command:
        yield f"[{format_commands([command['part']])}]"
    # Show the integer fields, but 0 only as a bound. The exact type check excludes booleans.
    for name, value in command.items():
        if type(value) is int and (value or name in ("min", "max")):
            yield f"{name}={value}"
    if "compares" in command:
        yield f"if {format_count(len(command['compares']), 'comparison')}"
    for name in _NESTED_COMMAND_FIELDS:
        if command.get(name):
            label = "" if name == "commands" else f"{name} "
            yield f"{label}[{format_commands(command[name])}]"
