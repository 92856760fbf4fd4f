"""Reporting of errors in a custom state machine, which a program supplies when it embeds a node."""

import asyncio
import logging
import math

from raftkv.base.exit_codes import EXIT_INTERNAL_ERROR
from raftkv.errors import FatalNodeError
from raftkv.state_machine.engine.custom_machine import CustomMachineError
from raftkv.state_machine.engine.machine import KvMachine

_REPEAT_INTERVAL_S = 60.0


def log_state_machine_error(message: str, error: CustomMachineError) -> None:
    """Log ``message`` with the original traceback, to stderr if the program hasn't configured logging."""
    # Avoid ``get_logger``, whose loggers are silent unless logging is configured.
    logging.getLogger(__name__).error("%s", message, exc_info=error.__cause__)


def report_fatal_state_machine_error(node_id: str, error: CustomMachineError) -> FatalNodeError:
    """Log that ``error`` stops the node. Return the error to raise, chained to the original exception."""
    message = f"node {node_id} stopped: {error}. The stored data is intact: fix the code and restart"
    log_state_machine_error(message, error)
    failure = FatalNodeError(message, EXIT_INTERNAL_ERROR)
    failure.__cause__ = error.__cause__
    return failure


class SkippedCustomCommandMonitor:
    """Logs an error if a node without a custom state machine has skipped a custom command.

    The node keeps running, because otherwise one stray command would permanently stop a cluster that has no
    custom state machine.
    """

    def __init__(self, node_id: str, machine: KvMachine) -> None:
        self._node_id = node_id
        self._machine = machine
        self._next_report_at_s = -math.inf

    def log_error_if_due(self) -> None:
        """Log the error at most once a minute. Call this after applying entries."""
        if not self._machine.has_skipped_custom_command:
            return
        now_s = asyncio.get_running_loop().time()
        if now_s < self._next_report_at_s:
            return
        self._next_report_at_s = now_s + _REPEAT_INTERVAL_S
        logging.getLogger(__name__).error(
            "node %s skips custom commands, because it runs without the cluster's custom state machine. "
            "Its next snapshot discards them permanently. Stop it now, and start it from your program with "
            "Node(config, machine). If it already has a snapshot, replace the member",
            self._node_id,
        )
