"""``raftkv du``: show key counts and data size by prefix."""

from collections import Counter

import click

from raftkv import Client
from raftkv.cli.options import parse_raw_bytes, pass_read_client, point_in_time_option
from raftkv.cli.output import escape_bytes, print_json_or_table
from raftkv.cli.prefixes import KeyPrefixCommand, prefix_option
from raftkv.cli.progress import show_progress_bar
from raftkv.client.encoding import encode_bytes_field, encode_key


@click.command("du", cls=KeyPrefixCommand)
@click.argument("prefix", callback=parse_raw_bytes, required=False)
@prefix_option("Count the keys that begin with PREFIX. Default: all keys.")
@click.option(
    "--depth",
    type=click.IntRange(min=1),
    default=1,
    metavar="N",
    help="How many levels below PREFIX to show.",
)
@click.option(
    "--delimiter",
    callback=parse_raw_bytes,
    default="/",
    metavar="TEXT",
    help="The text that separates the levels of a key.",
)
@point_in_time_option("--at", "at", help_text="Count the keys as they were at this point in time")
@pass_read_client
def show_usage_by_prefix(
    *, prefix: bytes, depth: int, delimiter: bytes, at: str | None, client: Client, output: str
) -> None:
    """Show the number of keys, and their bytes, by prefix.

    The largest prefixes come first, and the total last. Each key is counted in only one line. The command
    reads all keys that begin with PREFIX, and adds up the lengths of keys and values.
    """
    if not delimiter:
        raise click.UsageError("--delimiter must not be empty.")
    key_counts = Counter[bytes]()
    sizes = Counter[bytes]()
    with show_progress_bar("keys", None, output) as advance:
        for item in client.scan(prefix, at=at):
            key = encode_key(item.key)
            # Keep at most ``depth`` directory levels past the prefix: a/b/c becomes a/ at depth 1.
            suffix = key[len(prefix) :].split(delimiter, depth)[-1]
            directory = key[: len(key) - len(suffix)]
            key_counts[directory] += 1
            sizes[directory] += len(key) + len(item.value)
            advance(1)
    usage = [(directory, key_counts[directory], size_bytes) for directory, size_bytes in sizes.most_common()]
    document = {
        "prefixes": [
            {**encode_bytes_field("prefix", name), "keys": count, "bytes": size}
            for name, count, size in usage
        ],
        "keys": key_counts.total(),
        "bytes": sizes.total(),
    }
    rows = [(str(size), str(count), escape_bytes(name) or "(no prefix)") for name, count, size in usage]
    rows.append((str(sizes.total()), str(key_counts.total()), "(total)"))
    print_json_or_table(document, output, ("bytes", "keys", "prefix"), rows, numbers=("bytes", "keys"))
