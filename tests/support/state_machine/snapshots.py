"""Sample state machines, and the chunks of their snapshots."""

import random
from collections.abc import Iterable

import msgpack

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import VERSION
from tools.harness.encoded import (
    encode_delete,
    encode_grant,
    encode_idempotent,
    encode_level,
    encode_put,
)


def export_chunks(machine: KvMachine) -> list[bytes]:
    return [chunk for chunk in machine.export() if chunk]


def export_key_chunks(machine: KvMachine) -> list[bytes]:
    """Return the trailing chunks, which hold the keys. No other chunk starts with a bytes element."""
    return [chunk for chunk in export_chunks(machine) if isinstance(msgpack.unpackb(chunk)[0], bytes)]


def restore_from_chunks(chunks: Iterable[bytes]) -> KvMachine:
    restorer = KvMachine().create_restorer()
    for chunk in chunks:
        restorer.feed(chunk)
    return restorer.finish()


def make_machine_with_keys(keys: int, *, seed: int = 1) -> KvMachine:
    """Build a state machine with ``keys`` 16-byte keys, put in random order. Every tenth is put twice."""
    rng = random.Random(seed)
    machine = KvMachine()
    names = [b"%016d" % number for number in rng.sample(range(10 * keys), keys)]
    for name in names + names[::10]:
        machine.store.put(name, rng.randbytes(64), rng.choice([None, "", "text/plain"]))
    return machine


def make_machine_with_sessions() -> KvMachine:
    """Build a state machine with keys and the sessions of two nodes, one in its ninth incarnation."""
    machine = make_machine_with_keys(3_000)
    for node, incarnation in (("n1", 9), ("n2", 1)):
        machine.apply(
            0, machine.encode_batch(BatchId(node, incarnation, 1, 1), [encode_put(b"last", node.encode())])
        )
    return machine


def bump_format_version(chunks: list[bytes]) -> list[bytes]:
    return [msgpack.packb([VERSION + 1, *msgpack.unpackb(chunks[0])[1:]]), *chunks[1:]]


def make_machine_with_history() -> KvMachine:
    """Build a state machine with a lease, an idempotency key, and more changes than fit in one chunk."""
    machine = KvMachine()
    commands = [
        encode_level(FEATURE_LEVEL),
        encode_grant(60_000),
        encode_put(b"leased", b"v", lease=1),
        encode_idempotent("payment", b"print", encode_put(b"once", b"v")),
        *[encode_put(b"%d" % number, b"v") for number in range(1_000)],
        encode_delete(b"7"),
    ]
    machine.apply(0, machine.encode_batch(BatchId("n1", 1, 1, 1), commands))
    return machine
