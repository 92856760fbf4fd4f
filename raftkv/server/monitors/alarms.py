"""Logs the alarms of etcd's API on every node: when they are raised and disarmed, and after a restart."""

from __future__ import annotations

from raftkv.base.logs import get_logger
from raftkv.database.etcd import alarms
from raftkv.state_machine.engine.machine import KvMachine

logger = get_logger(__name__)


class AlarmMonitor:
    def __init__(self, machine: KvMachine) -> None:
        self._machine = machine
        self._logged: dict[str, str] = {}

    def after_turn(self) -> None:
        """Log the alarms that have changed. This runs after each turn, not at intervals, because an alarm
        must be logged even if the node is stopped at once.
        """
        if not (self._machine.etcd.alarms or self._logged):
            return
        active = alarms.describe_alarms(self._machine)
        for name in sorted(active.keys() ^ self._logged.keys()):
            if name in active:
                logger.warning(active[name], alarm=name)
            else:
                logger.info("Alarm disarmed", alarm=name)
        self._logged = active
