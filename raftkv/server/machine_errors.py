"""Reporting of errors in a custom state machine, which a program supplies when it embeds a node."""

import logging

from raftkv.base.exit_codes import EXIT_INTERNAL_ERROR
from raftkv.errors import FatalNodeError
from raftkv.state_machine.engine.custom_machine import CustomMachineError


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
