"""The alarms of etcd's API. They stop its writes until an administrator disarms them."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.state_machine.engine.machine import KvMachine

NO_SPACE = 1
CORRUPT = 2
ALARM_NAMES = {NO_SPACE: "NOSPACE", CORRUPT: "CORRUPT"}

_ADVICE = {
    NO_SPACE: "etcd's API rejects writes that add data, because the store was full. Delete keys or "
    "raise the quota",
    CORRUPT: "etcd's API rejects writes, because an administrator has marked the data as corrupt. Check it",
}


def get_active_alarms(machine: KvMachine) -> Sequence[tuple[int, int]]:
    """Returns the active alarms as (member, kind).

    A sharded store has none: it doesn't serve etcd's API, through which they would be disarmed.
    """
    return machine.etcd.alarms if machine.shards is None else ()


def describe_alarms(machine: KvMachine) -> dict[str, str]:
    """The effect and the remedy of each active alarm, by its name."""
    return {
        ALARM_NAMES[kind]: f"Alarm {ALARM_NAMES[kind]}: {_ADVICE[kind]}, then run: etcdctl alarm disarm"
        for _, kind in get_active_alarms(machine)
        if kind in ALARM_NAMES
    }
