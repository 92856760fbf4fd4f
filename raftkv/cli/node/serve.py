"""``raftkv serve``: run one node.

Imports nothing heavy before its handlers for SIGTERM and SIGINT are there.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from raftkv.base.durations import seconds
from raftkv.base.moments import parse_age
from raftkv.cli.signals import signals_end_it
from raftkv.errors import StartError

_SIZE = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([KMGT])(i?)B", re.IGNORECASE)


def _duration(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    try:
        return seconds(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def ms(value: str | float) -> float:
    """The type of options in milliseconds. They also take a unit, as in 5s or 30d. Raises ValueError."""
    try:
        return float(value)
    except ValueError:
        return seconds(parse_age(str(value)) or value) * 1000


def size(value: str | int) -> int:
    """The type of options in bytes. They also take a unit, as in 512MiB or 2GB."""
    if found := _SIZE.fullmatch(str(value)):
        base = 1024 if found[3] else 1000
        return round(float(found[1]) * int(base ** ("KMGT".index(found[2].upper()) + 1)))
    try:
        return int(value)
    except ValueError:
        raise click.BadParameter(
            f"{value!r} is not a size: use bytes, or a unit as in 512MiB or 2GB"
        ) from None


def _memory(ctx: click.Context, parameter: click.Parameter, value: int) -> int:
    if 0 < value < 1 << 20:  # NB: one such node would make the store full for the whole cluster
        raise click.BadParameter(f"{value} bytes are too few: add a unit, as in 512MiB or 2GiB")
    return value


@click.command()
@click.option("--id", "node_id", required=True, help="Id of this node, such as n1.")
@click.option(
    "--data-dir", required=True, type=click.Path(path_type=Path), help="Directory for this node's data."
)
@click.option("--listen", default="127.0.0.1:8001", help="HOST:PORT for clients.")
@click.option(
    "--peer-listen",
    show_default="127.0.0.1, with this node's port in --cluster, or 9001",
    help="HOST:PORT for the other nodes.",
)
@click.option(
    "--metrics-listen",
    metavar="HOST:PORT",
    help="Also serve /metrics and the health checks here, without TLS and credentials.",
)
@click.option(
    "--cluster",
    default="",
    show_default=False,
    help="Ids and peer addresses of all initial members, this node included: n1=HOST:PORT,n2=HOST:PORT,...",
)
@click.option(
    "--join",
    multiple=True,
    metavar="URL",
    help="Join an existing cluster instead: client URLs of one or more of its members.",
)
@click.option(
    "--advertise-peer",
    default="",
    show_default=False,
    metavar="HOST:PORT",
    help="Address at which other nodes reach this one. Default: from --cluster or --peer-listen.",
)
@click.option(
    "--advertise",
    default="",
    show_default="from --listen",
    help="URL at which clients reach this node.",
)
@click.option(
    "--allow-host",
    multiple=True,
    metavar="NAME",
    help="Accept requests for this host name, such as kv.example.com or *.example.com.",
)
@click.option(
    "--allow-origin",
    multiple=True,
    metavar="ORIGIN",
    help="Allow web pages of this site, such as https://app.example.com, to read and write all keys.",
)
@click.option(
    "--tls-cert",
    type=click.Path(path_type=Path),
    help="Certificate of this node, in PEM format. With it, clients and nodes must use TLS.",
)
@click.option("--tls-key", type=click.Path(path_type=Path), help="Private key of --tls-cert.")
@click.option(
    "--tls-ca",
    type=click.Path(path_type=Path),
    help="The CA that signs the certificates of nodes and users, in PEM format.",
)
@click.option(
    "--client-cert-auth",
    is_flag=True,
    help="Reject clients without a certificate of the CA, except for health probes.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Don't warn if other machines can connect without encryption or credentials.",
)
@click.option(
    "--root-token-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Turn on authentication. FILE has the administrator's token, or one per line.",
)
@click.option(
    "--audit-log",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Add a line to FILE for each request: who did what, to which keys, and with what outcome.",
)
@click.option("--heartbeat-ms", type=ms, default=50.0, help="Heartbeat interval of the leader.")
@click.option("--election-timeout-min-ms", type=ms, default=300.0, help="Minimum election timeout.")
@click.option("--election-timeout-max-ms", type=ms, default=600.0, help="Maximum election timeout.")
@click.option(
    "--consensus",
    type=click.Choice(["raft", "paxos"]),
    default="raft",
    help="Election algorithm. With paxos, a node can become leader even if its log lacks entries. "
    "It may differ between nodes.",
)
@click.option(
    "--lease-ms",
    type=ms,
    default=0.0,
    help="Leader lease for ?consistency=lease. 0: none. A longer one delays the failover.",
)
@click.option(
    "--max-clock-drift",
    default=0.1,
    help="Maximum error of the clocks' rate (0.1: 10 %). Leader leases are only safe within it.",
)
@click.option(
    "--disk-timeout-ms",
    type=ms,
    default=1200.0,
    help="A leader steps down if a disk write takes longer than this.",
)
@click.option("--segment-bytes", type=size, default=16 << 20, help="Size of a log file.")
@click.option(
    "--snapshot-bytes",
    type=size,
    default=64 << 20,
    help="Take a snapshot each time the log has grown by this much.",
)
@click.option(
    "--snapshot-margin-bytes",
    type=size,
    default=8 << 20,
    help="Log to keep after a snapshot, for followers that are slightly behind.",
)
@click.option(
    "--max-kept-log-bytes",
    type=size,
    default=1 << 30,
    help="Maximum log to keep in memory for members that are behind. Beyond it, they get a snapshot.",
)
@click.option(
    "--snapshot-send-bytes-per-s", type=size, default=64 << 20, help="Bandwidth for sending snapshots."
)
@click.option(
    "--repair/--no-repair",
    default=True,
    help="Repair a damaged log or snapshot at a start, where that is safe, instead of exiting with 65.",
)
@click.option(
    "--scrub-interval",
    "scrub_interval_s",
    callback=_duration,
    default="1h",
    metavar="DURATION",
    help="Pause between two checks of all files for damage. 0s: no checks.",
)
@click.option(
    "--history-changes",
    default=50_000,
    help="Changes to keep in memory, at most 100000. Older ones are read from the archive.",
)
@click.option("--history-ms", type=ms, default=3_600_000.0, help="How long to keep changes in memory.")
@click.option(
    "--archive-bytes", type=size, default=1 << 30, help="Maximum size of the history on disk. 0 keeps none."
)
@click.option(
    "--archive-ms", type=ms, default=7 * 86_400_000.0, help="How long to keep changes on disk, such as 30d."
)
@click.option("--max-key-bytes", type=size, default=4096, help="Maximum size of a key.")
@click.option("--max-value-bytes", type=size, default=1 << 20, help="Maximum size of a value.")
@click.option("--max-request-bytes", type=size, default=3 << 19, help="Maximum size of a request.")
@click.option(
    "--work-budget",
    default=3_000_000,
    help="Reject writes that cost more than this. Deleting a key of a range costs 6, a small put about 24. "
    "From 8000 to 10000000: other writes wait for a large one.",
)
@click.option(
    "--quota-bytes",
    type=size,
    default=0,
    show_default="from the memory of the smallest member",
    help="Maximum size of the store. Beyond it, keys can only be deleted.",
)
@click.option(
    "--memory-bytes",
    type=size,
    callback=_memory,
    default=0,
    show_default="from the limits of the container, the process and the machine",
    help="Memory that this node may use, such as 2GiB. Set it if the node shares its machine.",
)
@click.option("--max-watches", default=20_000, help="Maximum number of watches.")
@click.option(
    "--max-connections",
    default=0,
    show_default="from the limit of open files",
    help="Maximum number of client connections. Beyond it, idle ones are closed.",
)
@click.option(
    "--keep-alive",
    "keep_alive_s",
    callback=_duration,
    default="75s",
    metavar="DURATION",
    help="Close client connections that are idle for this long.",
)
@click.option(
    "--max-buffer-bytes",
    type=size,
    default=256 << 20,
    help="Maximum memory for requests that are being received and responses that are being sent.",
)
@click.option(
    "--min-free-disk",
    type=size,
    default=0,
    show_default="5 % of the disk, at most 1 GiB",
    help="With less free disk space, a node gives up leadership. Writes fail if a majority has less.",
)
@click.option("--request-timeout-ms", type=ms, default=5000.0, help="Timeout of requests without ?timeout=.")
@click.option(
    "--drain-ms", type=ms, default=5000.0, help="Time to finish pending requests when the node stops."
)
@click.option("--log-level", default="info", help="debug, info, warning or error.")
@click.option("--log-format", default="auto", help="json, console or auto.")
def serve(**options: Any) -> None:
    """Run one node of a cluster until SIGTERM or Ctrl-C.

    With --cluster, it creates a new cluster together with the other members. With --join, it waits to be
    added to an existing one (raftkv member add). Keep the option for later starts; the members are then read
    from the data directory.

    When it is stopped, it transfers leadership and finishes pending requests. A second signal ends it
    immediately.

    \b
    Exit codes:
      0   stopped, or removed from the cluster
      65  data is damaged, lost or replaced
      70  internal error
      73  the data directory or a port can't be used
      74  the disk failed
      76  its data differs from the cluster's
      78  wrong configuration
    """
    if not options["cluster"] and not options["join"]:
        raise click.UsageError(
            "missing --cluster (to create a cluster) or --join (to join one). Restarts need the option, too"
        )
    with signals_end_it() as end_if_told:  # until the server has its own handlers
        _serve(options, end_if_told)


def _serve(options: dict[str, Any], end_if_told: Callable[[], None]) -> None:
    # The server takes long to import, and signals must work before.
    from raftkv.config import Address, Config, parse_allowed, parse_cluster, parse_join  # noqa: PLC0415

    try:
        advertised, cluster = options["advertise_peer"], parse_cluster(options["cluster"])
        metrics = options["metrics_listen"]
        if options["peer_listen"] is None:
            # NB: not the host in --cluster: the peer port is opened to other machines only on request.
            own = cluster.get(options["node_id"])
            options["peer_listen"] = f"127.0.0.1:{own.port if own else 9001}"
        options.update(
            listen=Address.parse(options["listen"], "--listen"),
            peer_listen=Address.parse(options["peer_listen"], "--peer-listen"),
            metrics_listen=Address.parse(metrics, "--metrics-listen") if metrics else None,
            cluster=cluster,
            join=parse_join(options["join"]),
            allow_host=parse_allowed(options["allow_host"]),
            allow_origin=parse_allowed(options["allow_origin"]),
            advertise_peer=Address.parse(advertised, "--advertise-peer") if advertised else None,
        )
        config = Config(**options)
        from raftkv.server import process  # noqa: I001, PLC0415 - first, because it says what isn't installed
        from raftkv.base import logs  # noqa: PLC0415

        is_console = config.log_format == "console" or (config.log_format == "auto" and sys.stderr.isatty())
        logs.configure(config.log_level, config.node_id, console=is_console)
        end_if_told()
        process.serve(config)
    except StartError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(error.exit_code)
