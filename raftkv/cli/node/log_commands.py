"""Records of the log and their commands, for ``raftkv wal dump``: as JSON, and in words."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftkv.cli.output import counted, printable
from raftkv.client.encoding import field, read_field
from raftkv.consensus.membership import decode_membership, encode_membership
from raftkv.kv.commands.commands import ConditionKind, Opcode, Relation, Target, decode_batch
from raftkv.kv.commands.etcd import EtcdStep

MAX_SHOWN_COMMANDS = 4
_FIELDS = {  # by position, as described at each Opcode
    Opcode.PUT: ("key", "value", "content_type", "condition", "lease", "ttl_ms"),
    Opcode.DELETE: ("key", "condition"),
    Opcode.LEVEL: ("level",),
    Opcode.TICK: (),
    Opcode.GET: ("key",),
    Opcode.RANGE: ("start", "end", "limit", "flags"),
    Opcode.DELETE_RANGE: ("start", "end", "limit"),
    Opcode.INCREMENT: ("key", "by"),
    Opcode.TXN: ("compares", "then", "otherwise"),
    Opcode.BATCH: ("commands",),
    Opcode.ONCE: ("token", "fingerprint", "command"),
    Opcode.GRANT: ("lease", "ttl_ms"),
    Opcode.KEEP_ALIVE: ("lease",),
    Opcode.SHARDS: ("home", "step", "shard", "epoch"),
    Opcode.REVOKE: ("lease",),
    Opcode.COMPACT: ("revision",),
    Opcode.ONCE_FOR_CLIENT: ("client", "seq", "low", "fingerprint", "command"),
    Opcode.AS_USER: ("user", "command"),
}
_BYTES = ("key", "value", "start", "end")
_ETCD_FIELDS = {  # the first ones
    EtcdStep.PUT: ("key", "value", "lease"),
    EtcdStep.DELETE: ("start", "end"),
    EtcdStep.RANGE: ("start", "end", "limit", "revision"),
    EtcdStep.TXN: _FIELDS[Opcode.TXN],
    EtcdStep.GRANT: ("lease", "ttl_ms"),
}
_NESTED = ("then", "otherwise", "commands")


def record_as_json(line: Any) -> dict[str, Any]:
    detail = {key: value for key, value in line.detail.items() if key != "data"}
    place = {"file": line.file, "offset": line.offset, "size_bytes": line.size_bytes, "batch": line.batch}
    shown = {**place, "group": line.group, "type": line.type.name, **detail}
    data = line.detail.get("data")
    if isinstance(data, bytes):
        shown["data_bytes"] = len(data)
    if line.detail.get("kind") == "CONFIG":
        shown["membership"] = _membership(data)
    elif isinstance(data, bytes):
        shown["from"], shown["commands"] = batch(data)
    return shown


def record_in_words(detail: Mapping[str, Any]) -> str:
    words = [f"{key}={value}" for key, value in detail.items() if key != "data" and value is not None]
    data = detail.get("data")
    if not data:
        return " ".join(words)
    if detail.get("kind") == "CONFIG" and (membership := _membership(data)):
        return " ".join([*words, "; ".join(membership)])
    sender, commands = batch(data)
    if commands is None:
        return " ".join([*words, f"data={len(data)}B (in a form this version can't read)"])
    return " ".join([*words, f"from={sender}:", in_words(commands)])


def _membership(data: bytes) -> list[str] | None:
    """The lines of the entry (docs/internals/protocol.md); None if it can't be read."""
    try:
        return encode_membership(decode_membership(data)).decode().splitlines()[1:]
    except ValueError:
        return None


def batch(data: bytes) -> tuple[str | None, list[dict[str, Any]] | None]:
    """The batch's id (node.incarnation.sequence) and commands; (None, None) if it can't be read."""
    if not data:
        return None, []
    try:
        named, _, commands = decode_batch(data)
    except ValueError:
        return None, None
    return f"{named.node}.{named.incarnation}.{named.seq}", [as_json(command) for command in commands]


def as_json(command: Any) -> dict[str, Any]:
    """``op`` and the command's fields. Bytes that aren't UTF-8 are in ``NAME_base64``, and absent fields are
    left out. What only a newer version can read is ``unknown``.
    """
    try:
        opcode, *values = command
        if opcode == Opcode.ETCD:
            return _of_etcd(*values)
        names = _FIELDS[Opcode(opcode)]
        if opcode == Opcode.SHARDS:
            values = values[: len(names)]  # the rest is what is copied
        if len(values) > len(names):
            return _unknown(command)
        shown: dict[str, Any] = {"op": Opcode(opcode).name.lower()}
        for name, value in zip(names, values, strict=False):  # the last ones are optional
            shown.update(_field(name, value))
    except (ValueError, TypeError, KeyError, RecursionError):
        return _unknown(command)
    return shown


def _of_etcd(operation: Any) -> dict[str, Any]:
    step, *values = operation
    shown: dict[str, Any] = {"op": "etcd", "kind": EtcdStep(step).name.lower()}
    for name, value in zip(_ETCD_FIELDS.get(step, ()), values, strict=False):
        shown |= {name: [_of_etcd(each) for each in value]} if name in _NESTED else _field(name, value)
    return shown


def _field(name: str, value: Any) -> dict[str, Any]:
    if value is None:
        return {}
    if name == "condition":
        kind, revisions = value
        if not all(type(revision) is int for revision in revisions):
            raise ValueError("not a condition")
        return {"condition": ConditionKind(kind).name.lower(), "revisions": list(revisions)}
    if name == "compares":
        return {name: [_compare(*compare) for compare in value]}
    if name in _NESTED:
        return {name: [as_json(command) for command in value]}
    if name == "command":
        return {name: as_json(value)}
    if isinstance(value, bytes):
        return field(name, value)
    if type(value) in (int, str) and name not in _BYTES:
        return {name: value}
    raise TypeError(f"{name} can't be a {type(value).__name__}")


def _compare(
    key: bytes, end: bytes | None, target: int, relation: int, operand: bytes | int
) -> dict[str, Any]:
    shown = {**field("key", key), "target": Target(target).name.lower()}
    shown["relation"] = Relation(relation).name.lower()
    return {**shown, **_field("end", end), **_field("operand", operand)}


def _unknown(command: Any) -> dict[str, Any]:
    try:
        shown = repr(command)
    except RecursionError:
        shown = "nested too deeply to be shown"
    return {"op": "unknown", "command": shown}


def in_words(commands: list[dict[str, Any]]) -> str:
    """The first commands, separated by semicolons, without values."""
    shown = "; ".join(" ".join(_words(command)) for command in commands[:MAX_SHOWN_COMMANDS])
    more = len(commands) - MAX_SHOWN_COMMANDS
    return f"{shown}; and {more} more" if more > 0 else shown


def _words(command: Mapping[str, Any]) -> Iterator[str]:
    op = command["op"]
    if op == "unknown":
        yield f"unknown {command['command']}"
        return
    if "command" in command:  # a user or an idempotency key only wraps the command that matters
        wrapper = f"as {printable(str(command['user']).encode())}" if "user" in command else "once"
        yield f"{wrapper}: {in_words([command['command']])}"
        return
    yield f"etcd {command['kind']}" if op == "etcd" else op.replace("_", " ")
    for name in ("key", "start", "end"):
        if name in command or f"{name}_base64" in command:
            yield ("to " if name == "end" else "") + printable(read_field(command, name))
    if op == "put":
        yield f"({len(read_field(command, 'value'))} B)"
    if "condition" in command:
        yield f"if {command['condition']} {','.join(map(str, command['revisions']))}".rstrip()
    for name in ("level", "by", "revision", "lease", "ttl_ms", "limit", "step", "shard", "epoch"):
        if type(command.get(name)) is int and command[name]:
            yield f"{name}={command[name]}"
    if "compares" in command:
        yield f"if {counted(len(command['compares']), 'comparison')}"
    for name in _NESTED:
        if command.get(name):
            yield f"{'' if name == 'commands' else name + ' '}[{in_words(command[name])}]"
