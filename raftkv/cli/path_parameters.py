"""Makes all options and arguments that name a file or a directory follow the rules of ``base/paths.py``."""

import os
from copy import copy
from typing import Any

import click
from click.core import ParameterSource

from raftkv.base.paths import EMPTY_PATH, expand_path

# ``node/security_variables.py`` decides whether a node starts if the variable of one of these is empty.
_SECURITY_OPTIONS_OF_SERVE = {"tls_cert", "tls_key", "tls_ca", "root_token_file", "audit_log"}


def apply_path_rules(parameter: click.Parameter) -> None:
    """If ``parameter`` takes a path, expand it, and refuse an empty one, wherever it was set."""
    has_path_type = isinstance(parameter.type, click.Path | click.File)
    if has_path_type:
        _expand_before_conversion(parameter)
    # ``--restore-from`` is text, because its exact spelling identifies a restore.
    if has_path_type or parameter.metavar == "BACKUP":
        _refuse_empty_value(parameter)


def _expand_before_conversion(parameter: click.Parameter) -> None:
    """Expand the path before click looks for the file."""
    path_type = parameter.type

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


def _refuse_empty_value(parameter: click.Parameter) -> None:
    """Refuse the empty values that no path type sees: text, and a variable, which click takes for unset."""
    callback = parameter.callback

    def check_and_call(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
        source = ctx.get_parameter_source(str(param.name))
        if value == "" and source is not ParameterSource.DEFAULT:
            raise click.BadParameter(EMPTY_PATH)
        if source is not ParameterSource.COMMANDLINE and _has_empty_variable(ctx, param):
            raise click.BadParameter(f"the path in {param.envvar} is empty. Set it to a path, or unset it")
        return value if callback is None else callback(ctx, param, value)

    parameter.callback = check_and_call


def _has_empty_variable(ctx: click.Context, parameter: click.Parameter) -> bool:
    if ctx.command.name == "serve" and parameter.name in _SECURITY_OPTIONS_OF_SERVE:
        return False
    return isinstance(parameter.envvar, str) and os.environ.get(parameter.envvar) == ""
