"""``raftkv compare``: the same scenario with Raft and with Paxos, side by side."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

import click

from raftkv.cli.options import output_option
from raftkv.cli.output import print_json, print_rows
from raftkv.cli.trace import record_option, write_trace


def _names(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    from raftkv.sim.compare import SCENARIOS  # noqa: PLC0415

    return [name for name in SCENARIOS if name.startswith(incomplete)]


@click.command()
@click.argument("name", metavar="[SCENARIO]", required=False, shell_complete=_names)
@output_option
@record_option
def compare(name: str | None, output: str, record: Path | None) -> None:
    """Compare Raft and Paxos in a short SCENARIO.

    Without SCENARIO, list the scenarios. No cluster is needed.
    """
    from raftkv.sim.compare import ALGORITHMS, SCENARIOS, play  # noqa: PLC0415 - not for other commands

    if name is None and record is not None:
        raise click.UsageError(f"--record needs a scenario: choose one of {', '.join(SCENARIOS)}")
    if name is None:
        rows = [(scenario.name, scenario.summary) for scenario in SCENARIOS.values()]
        if output == "json":
            print_json(dict(rows))
        else:
            print_rows(("scenario", "what happens"), rows, empty="", styles={"scenario": "bold"})
        return
    if name not in SCENARIOS:
        raise click.BadParameter(f"there is no scenario {name!r}: choose one of {', '.join(SCENARIOS)}")
    recordings = {algorithm: play(SCENARIOS[name], algorithm) for algorithm in ALGORITHMS}
    if record is not None:
        write_trace(record, recordings.values())
    if output == "json":
        print_json({algorithm: asdict(each) for algorithm, each in recordings.items()})
        return
    from rich.console import Console  # noqa: PLC0415 - it is slow to import

    from raftkv.cli.side_by_side import page  # noqa: PLC0415

    console = Console(highlight=False)
    with console.capture() as capture:
        console.print(page(SCENARIOS[name], recordings, console.width))
    click.echo("\n".join(line.rstrip() for line in capture.get().rstrip().splitlines()))
