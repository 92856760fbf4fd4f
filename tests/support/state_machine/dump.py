"""A text dump of a state machine's results and state after a seeded mix of valid and invalid entries.

Running this module prints the dump. Processes with different hash seeds must print the same text.
"""

import random
from typing import Any

import msgpack

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.operations import Condition, ConditionKind
from raftkv.state_machine.engine.machine import KvMachine
from tools.harness.encoded import encode_delete, encode_put


def get_visible_state(machine: KvMachine) -> Any:
    """Return the state of ``machine`` that is visible to clients."""
    store = machine.store
    return (store.revision, store.read_page(b"", None, 1 << 30).items)


def random_command(rng: random.Random) -> bytes:
    key = bytes([rng.randrange(97, 110)]) * rng.randint(1, 3)
    condition = None
    if rng.random() < 0.5:
        revisions = tuple(rng.randrange(20) for _ in range(rng.randrange(3)))
        condition = Condition(rng.choice(list(ConditionKind)), revisions)
    match rng.randrange(4):
        case 0:
            return encode_delete(key, condition)
        case 1:
            junk = [rng.choice([1, 2, 3, "x", key, None, {key: 1}, [key], 2.5, True]) for _ in range(5)]
            return bytes(msgpack.packb(junk))
        case _:
            return encode_put(key, rng.randbytes(4), rng.choice([None, "text/plain"]), condition)


def dump_random_run(seed: int) -> str:
    rng = random.Random(seed)
    machine = KvMachine()
    lines = []
    for _ in range(300):
        batch = BatchId(f"n{rng.randint(1, 5)}", rng.randint(1, 3), rng.randint(1, 60), rng.randint(1, 30))
        commands = [random_command(rng) for _ in range(rng.randrange(5))]
        lines.append(repr(machine.apply(0, machine.encode_batch(batch, commands))))
    return "\n".join([*lines, repr(get_visible_state(machine))])


if __name__ == "__main__":
    print(dump_random_run(7))
