"""A context manager that makes this build act as a release with the next feature level."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftkv.state_machine.commands.base import CommandStruct
from raftkv.state_machine.commands.feature_levels import COMMAND_LEVELS, FEATURE_LEVEL

NEXT_LEVEL = FEATURE_LEVEL + 1


@contextmanager
def next_release(*new: type[CommandStruct]) -> Iterator[None]:
    """Support ``NEXT_LEVEL``, as if it had introduced the commands ``new``.

    State machines that exist already keep their level, as during an upgrade.
    """
    _patch_feature_level(NEXT_LEVEL)
    try:
        with patch.dict(COMMAND_LEVELS, {cls.__name__: NEXT_LEVEL for cls in new}):
            yield
    finally:
        _patch_feature_level(NEXT_LEVEL - 1)


def _patch_feature_level(level: int) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith(("raftkv.", "tests.support.", "tools.harness.")) and "FEATURE_LEVEL" in vars(
            module
        ):
            vars(module)["FEATURE_LEVEL"] = level
