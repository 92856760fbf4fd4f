"""Command-line entry point for the soak test."""

import asyncio
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from tools.bench.common.document import require_matplotlib
from tools.bench.common.harness import echo, make_parser, make_temp_directory, report_verdict, run_main
from tools.e2e.soak import report
from tools.e2e.soak.run import SoakDurations, SoakRun
from tools.e2e.soak.samples import Recording
from tools.e2e.soak.verdict import find_violations
from tools.e2e.web_servers import find_executable

# In a shorter run, the events would take longer than the interval between them.
MIN_MINUTES = 4


async def run(samples: Path, minutes: float) -> None:
    # Handle SIGTERM like Ctrl-C, so that no processes or mounts are leaked.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, signal.raise_signal, signal.SIGINT)
    async with AsyncExitStack() as stack:
        await SoakRun(samples.parent, samples, SoakDurations(minutes), stack).run()


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e soak", "Run an application on a secured cluster through routine operations.")
    parser.add_argument("--minutes", type=float, default=60, help="how long to run")
    parser.add_argument(
        "--samples", type=Path, metavar="FILE", help="only evaluate and plot an earlier run's samples"
    )
    options = parser.parse_args(arguments)
    if options.minutes < MIN_MINUTES:
        parser.error(f"--minutes must be at least {MIN_MINUTES}")
    require_matplotlib()
    samples = options.samples
    if samples is None:
        find_executable("nginx")
        samples = make_temp_directory(options.directory).resolve() / "samples.jsonl"
        echo(f"The samples are saved in {samples}, beside the data and the logs")
        asyncio.run(run(samples, options.minutes))

    recording = Recording.read(samples)
    image = samples.with_suffix(".png")
    violations = list(find_violations(recording))
    report.plot_resources(recording, image)
    if recording.ending:
        echo("\n" + "\n".join(report.format_summary(recording)))
    echo(f"The plot is {image}")
    return report_verdict("soak", violations, [samples.parent])


if __name__ == "__main__":
    run_main(main)
