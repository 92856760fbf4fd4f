"""Lets the management commands print failures, unless the project says where they go."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from django.conf import settings


@contextmanager
def failures_printed() -> Iterator[None]:
    """Prints the warnings and errors of raftkv and of tasks to standard error, during the block."""
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    loggers = map(logging.getLogger, ("raftkv.client", "raftkv.contrib.django", "django.tasks"))
    silent = [each for each in loggers if not each.hasHandlers() or _is_silenced_by_django(each)]
    for logger in silent:
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger in silent:
            logger.removeHandler(handler)


def _is_silenced_by_django(logger: logging.Logger) -> bool:
    """Whether the logger has only Django's default handlers, which print nothing without ``DEBUG``."""
    if not logger.name.startswith("django.") or settings.DEBUG or not settings.LOGGING_CONFIG:
        return False
    configured = settings.LOGGING.get("loggers", ()) if isinstance(settings.LOGGING, dict) else ["django"]
    return not (logger.handlers or logging.root.handlers or {"django", logger.name} & set(configured))
