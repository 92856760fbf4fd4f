"""Stops ``raftkv serve`` if an environment variable is meant to secure the node, but has no effect."""

import os
import re
from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from typing import NamedTuple

import click
from click.core import ParameterSource

from raftkv.base.addresses import BadConfig
from raftkv.cli.ambient_options import to_env_var_name
from raftkv.launcher import TEST_NODE_VARIABLE


class _Protection(NamedTuple):
    """``options`` enable it together. ``guesses`` matches wrong names of their variables, after RAFTKV_."""

    options: tuple[str, ...]
    guesses: str
    consequence: str
    advice: str


_PROTECTIONS = (
    _Protection(
        ("root_token_file",),
        guesses=r"ROOT_?(TOKEN|PASSWORD)\w*",
        consequence="require credentials",
        advice="Set RAFTKV_ROOT_TOKEN_FILE to the path of a file that contains the token",
    ),
    _Protection(
        ("tls_cert", "tls_key", "tls_ca"),
        guesses=r"(TLS|SSL)(_(CERT|KEY|CA|ENABLE)\w*)?|(CERT|KEY)_FILE",
        consequence="encrypt its connections",
        advice="Set RAFTKV_TLS_CERT, RAFTKV_TLS_KEY and RAFTKV_TLS_CA to the paths of PEM files",
    ),
    _Protection(
        ("client_cert_auth",),
        guesses=r"(TLS_)?CLIENT_(CERT_)?AUTH",
        consequence="require client certificates",
        advice="Set RAFTKV_CLIENT_CERT_AUTH to true or false",
    ),
    _Protection(
        ("audit_log",),
        guesses=r"AUDIT(_?LOG)?(_FILE|_PATH)?",
        consequence="keep an audit log",
        advice="Set RAFTKV_AUDIT_LOG to the path of a file",
    ),
)

# High enough to match only typos, although all names share a prefix.
_TYPO_CUTOFF = 0.93

# A guess such as ``RAFTKV_TLS=false`` gets what it asks for.
_FALSE_VALUES = ("0", "false", "no", "off")


def reject_ineffective_security_variables(ctx: click.Context, unknown_variables: Iterable[str]) -> None:
    """Raise ``BadConfig`` if a protection is off, and its variable is empty or has a wrong name.

    The message contains no value, because that may be a secret.
    """
    if TEST_NODE_VARIABLE in os.environ:
        return
    unknown = [name for name in unknown_variables if os.environ[name].lower() not in _FALSE_VALUES]
    for protection in _PROTECTIONS:
        if any(ctx.get_parameter_source(name) is not ParameterSource.DEFAULT for name in protection.options):
            continue
        if mistakes := list(_iter_mistakes(protection, unknown)):
            raise BadConfig(
                f"the node didn't start, because it wouldn't {protection.consequence}: "
                f"{', '.join(mistakes)}. {protection.advice}. To run without this protection, remove the "
                "variable"
            )


def _iter_mistakes(protection: _Protection, unknown_variables: Iterable[str]) -> Iterator[str]:
    variables = [to_env_var_name(option) for option in protection.options]
    # click treats an empty variable as unset. Compose produces one from an undefined ``${NAME}``.
    yield from (f"{name} is empty" for name in variables if name in os.environ)
    for name in unknown_variables:
        is_guess = re.fullmatch(protection.guesses, name.removeprefix("RAFTKV_"))
        if is_guess or get_close_matches(name, variables, cutoff=_TYPO_CUTOFF):
            yield f"{name} is unknown"
