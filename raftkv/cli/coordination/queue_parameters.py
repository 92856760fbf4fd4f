"""Validation of the arguments and options that the ``raftkv queue`` commands share."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

import click

from raftkv.base.timestamps import parse_age, parse_time_or_age
from raftkv.cli.output import translate_value_errors
from raftkv.cli.units import parse_duration
from raftkv.client.queues.claimed_job import parse_delay_s
from raftkv.client.recipes.base import build_recipe_prefix
from raftkv.protocol.queues import validate_job_id

DUE_TIME_FORMATS_HELP = "a time of today (09:20), or a date and time (2026-12-27T09:20)"


def validate_queue_name(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    if value is not None:
        with translate_value_errors():
            build_recipe_prefix("queues", value)
    return value


def validate_queue_names(
    ctx: click.Context, parameter: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    for name in values:
        validate_queue_name(ctx, parameter, name)
    return values


def validate_id(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    with translate_value_errors():
        return None if value is None else validate_job_id(value)


def validate_ids(ctx: click.Context, parameter: click.Parameter, ids: Sequence[str]) -> Sequence[str]:
    for job_id in ids:
        validate_id(ctx, parameter, job_id)
    return ids


def parse_delay_option(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    with translate_value_errors():
        return parse_delay_s(parse_duration(value))


def parse_due_time(ctx: click.Context, parameter: click.Parameter, value: str | None) -> datetime | None:
    if value is None:
        return None
    with suppress(ValueError):
        # Reject an age such as "10m", which would be parsed as ten minutes ago.
        if parse_age(value) is None:
            return parse_time_or_age(value)
    raise click.BadParameter(f"{value!r} is not {DUE_TIME_FORMATS_HELP}. For a duration, use --delay")


name_argument = click.argument("name", callback=validate_queue_name)
