"""The alarms of etcd's API. They stop its writes until an administrator disarms them."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.state_machine.engine.machine import KvMachine

NO_SPACE = 1
CORRUPT = 2
ALARMS = {NO_SPACE: "NOSPACE", CORRUPT: "CORRUPT"}

_ADVICE = {
    NO_SPACE: "etcd's API rejects writes that add data, because the store was full. Delete keys or "
    "raise the quota",
    CORRUPT: "etcd's API rejects writes, because an administrator has marked the data as corrupt. Check it",
}


def active(machine: KvMachine) -> Sequence[tuple[int, int]]:
    """Returns the active alarms as (member, kind).

    A sharded store has none: it doesn't serve etcd's API, through which they would be disarmed.
    """
    return machine.etcd.alarms if machine.shards is None else ()


def explained(machine: KvMachine) -> dict[str, str]:
    """The effect and the remedy of each active alarm, by its name."""
    return {
        ALARMS[kind]: f"Alarm {ALARMS[kind]}: {_ADVICE[kind]}, then run: etcdctl alarm disarm"
        for _, kind in active(machine)
        if kind in ALARMS
    }
