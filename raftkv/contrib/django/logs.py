"""Lets the management commands print failures, unless the project says where they go."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings
from django.utils.log import AdminEmailHandler, RequireDebugTrue


@contextmanager
def log_failures_to_stderr() -> Iterator[None]:
    """Prints the warnings and errors of raftkv and of tasks to standard error, during the block."""
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    loggers = map(logging.getLogger, ("raftkv.client", "raftkv.contrib.django", "django.tasks"))
    silent = [each for each in loggers if all(map(_is_silent_handler, _iter_effective_handlers(each)))]
    for logger in silent:
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger in silent:
            logger.removeHandler(handler)


def _iter_effective_handlers(logger: logging.Logger) -> Iterator[logging.Handler]:
    yield from logger.handlers
    if logger.propagate and logger.parent is not None:
        yield from _iter_effective_handlers(logger.parent)


def _is_silent_handler(handler: logging.Handler) -> bool:
    """Whether the handler only sends mail, or is off without ``DEBUG``, as Django's default handlers are."""
    needs_debug = any(isinstance(each, RequireDebugTrue) for each in handler.filters)
    return isinstance(handler, AdminEmailHandler) or (needs_debug and not settings.DEBUG)
