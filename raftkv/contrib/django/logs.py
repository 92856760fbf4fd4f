"""Fallback logging to stderr for the management commands, if the project hasn't configured a handler."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.utils.log import AdminEmailHandler, RequireDebugTrue


@contextmanager
def log_failures_to_stderr() -> Iterator[None]:
    """Within the block, print raftkv and task warnings and errors to stderr, unless already handled."""
    handler = _create_stderr_handler(logging.WARNING)
    loggers = map(logging.getLogger, ("raftkv.client", "raftkv.contrib.django", "django.tasks"))
    silent_loggers = [logger for logger in loggers if _is_silent_logger(logger)]
    for logger in silent_loggers:
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger in silent_loggers:
            logger.removeHandler(handler)


@contextmanager
def log_done_jobs_to_stderr() -> Iterator[None]:
    """Within the block, print a line for each job that is done, unless already handled.

    NB: Enter this before ``log_failures_to_stderr``, whose handler would count as the project's.
    """
    logger = logging.getLogger("raftkv.client.jobs")
    handler = _create_stderr_handler(logging.INFO)
    original_level = logger.level
    if _is_silent_logger(logger):
        logger.addHandler(handler)
        logger.setLevel(original_level or logging.INFO)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(original_level)


def _create_stderr_handler(level: int) -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setLevel(level)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    return handler


def _is_silent_logger(logger: logging.Logger) -> bool:
    return all(map(_is_silent_handler, _iter_effective_handlers(logger)))


def _iter_effective_handlers(logger: logging.Logger) -> Iterator[logging.Handler]:
    yield from logger.handlers
    if logger.propagate and logger.parent is not None:
        yield from _iter_effective_handlers(logger.parent)


def _is_silent_handler(handler: logging.Handler) -> bool:
    """Return whether the handler only sends mail or is off without ``DEBUG``, like Django's defaults."""
    needs_debug = any(isinstance(log_filter, RequireDebugTrue) for log_filter in handler.filters)
    return isinstance(handler, AdminEmailHandler) or (needs_debug and not settings.DEBUG)
