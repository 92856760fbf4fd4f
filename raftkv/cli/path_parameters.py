"""Makes all options and arguments that name a file or a directory follow the rules of ``base/paths.py``."""

from copy import copy
from typing import Any

import click

from raftkv.base.paths import expand_path


def expand_paths_of(parameter: click.Parameter) -> None:
    """If ``parameter`` takes a path, expand it before click looks for the file, wherever it was set."""
    path_type = parameter.type
    if not isinstance(path_type, click.Path | click.File):
        return

    def convert(value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and "://" not in value:
            try:
                value = expand_path(value)
            except ValueError as error:
                path_type.fail(str(error), param, ctx)
        return path_type.convert(value, param, ctx)

    # Parameters may share a type.
    parameter.type = copy(path_type)
    parameter.type.convert = convert  # type: ignore[method-assign]
