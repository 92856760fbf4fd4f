"""The ``increment`` command: add to a counter."""

from typing import Any

import click

from raftkv import Client
from raftkv.cli.options import (
    idempotency_key_option,
    parse_duration_for_api,
    parse_key,
    pass_write_client,
    replicated_option,
)
from raftkv.cli.output import print_result


@click.command()
@click.argument("key", callback=parse_key)
@click.option("--by", type=int, default=1, metavar="N", help="The number to add, which may be negative.")
@click.option("--min", type=int, metavar="N", help="Fail if a decrease would end below N.")
@click.option("--max", type=int, metavar="N", help="Fail if an increase would end above N.")
@click.option(
    "--ttl",
    callback=parse_duration_for_api,
    metavar="DURATION",
    help="If the key is new or permanent, delete it after this time: 500ms, 30s, 5m, 2h, 7d.",
)
@replicated_option
@idempotency_key_option
@pass_write_client
def increment(key: bytes, client: Client, output: str, **options: Any) -> None:
    """Add to the counter KEY, and print its new value.

    A missing key counts as 0. Exits with 1, and changes nothing, if the result would be beyond --min or
    --max, or if the value isn't an integer.
    """
    result = client.increment(key, **options)
    print_result({"value": result.value, "version": result.version}, output, str(result.value))
