"""etcd-compatible alarms, which block writes through etcd's API until an administrator disarms them."""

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
    """Return the active alarms as (member, kind) pairs.

    A sharded store reports no alarms, because it doesn't serve etcd's API, which is needed to disarm them.
    """
    return machine.etcd.alarms if machine.shards is None else ()


def describe_alarms(machine: KvMachine) -> dict[str, str]:
    """Return a description of each active alarm's effect and remedy, keyed by the alarm's name."""
    return {
        ALARM_NAMES[kind]: f"Alarm {ALARM_NAMES[kind]}: {_ADVICE[kind]}, then run: etcdctl alarm disarm"
        for _, kind in get_active_alarms(machine)
        if kind in ALARM_NAMES
    }
