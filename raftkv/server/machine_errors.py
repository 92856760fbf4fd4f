"""Reporting of errors in a program's custom state machine."""

from __future__ import annotations

import logging
import os

from raftkv.errors import StartError
from raftkv.kv.machine.custom_machine import CustomMachineError


def log_machine_error(message: str, error: CustomMachineError) -> None:
    """Log ``message`` with the original traceback, to stderr if the program hasn't configured logging."""
    # The loggers of ``get_logger`` would be silent in that case.
    logging.getLogger(__name__).error("%s", message, exc_info=error.__cause__)


def report_fatal_machine_error(node_id: str, error: CustomMachineError) -> StartError:
    """Log that ``error`` stops the node. Return the error to raise, chained to the original exception."""
    message = f"node {node_id} stopped: {error}. The stored data is intact: fix the code and restart"
    log_machine_error(message, error)
    failure = StartError(message, os.EX_SOFTWARE)
    failure.__cause__ = error.__cause__
    return failure
