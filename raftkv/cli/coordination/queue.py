"""``raftkv queue ...``: put jobs, run a command for each, and look after queues."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import datetime
from itertools import islice
from typing import Literal

import click

from raftkv import Client, DeadLetter, Job, JobInfo, JobLost, QueueStats
from raftkv.base.moments import parse_age, parse_moment
from raftkv.base.queues import MAX_ATTEMPTS, MAX_PRIORITY, checked_id
from raftkv.base.text import counted, rough_age
from raftkv.cli.client_log import warn, warnings_shown
from raftkv.cli.coordination.supervision import (
    MIN_TTL_S,
    CommandPrevented,
    Supervision,
    begin_supervising,
    run_job,
    supervision_options,
)
from raftkv.cli.options import (
    ParentCommand,
    connect,
    once_option,
    raw_bytes,
    read_options,
    ttl_option,
    write_options,
)
from raftkv.cli.output import Failure, plain_columns, print_json, print_rows, printable, show
from raftkv.cli.settings import CommandLineOption
from raftkv.cli.units import parse_duration
from raftkv.client.calls.queues import JobState
from raftkv.client.encoding import field, key_bytes
from raftkv.client.recipes.base import prefix_of
from raftkv.client.recipes.job import checked_delay_s

_COUNTS = ("waiting", "delayed", "running", "dead")
_JOB_COLUMNS = ("job", "state", "priority", "attempts", "time", "error", "value")
_PREVIEW_BYTES = 60
_TIME_FORMS = "a time of today (09:20), or a date and time (2026-12-27T09:20)"


@contextmanager
def _as_usage_error() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _name(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    if value is not None:
        with _as_usage_error():
            prefix_of("queues", value)
    return value


def _id(ctx: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    with _as_usage_error():
        return None if value is None else checked_id(value)


def _delay(ctx: click.Context, parameter: click.Parameter, value: str) -> float:
    with _as_usage_error():
        return checked_delay_s(parse_duration(value))


def _time(ctx: click.Context, parameter: click.Parameter, value: str | None) -> datetime | None:
    if value is None:
        return None
    with suppress(ValueError):
        if parse_age(value) is None:
            return parse_moment(value)
    raise click.BadParameter(f"{value!r} is not {_TIME_FORMS}. For a duration, use --delay")


name_argument = click.argument("name", callback=_name)


@click.group()
def queue() -> None:
    """Put jobs into queues, and work on them.

    A job that has failed too often is kept as a dead letter, which you can retry or cancel.
    """


@queue.command()
@name_argument
@click.argument("value", callback=raw_bytes)
@click.option(
    "--id", "job_id", callback=_id, metavar="ID", help="Add nothing while a job with this id exists."
)
@click.option(
    "--delay",
    callback=_delay,
    default="0s",
    metavar="DURATION",
    help="How long the job waits before a worker can get it.",
)
@click.option(
    "--at",
    cls=CommandLineOption,
    callback=_time,
    metavar="TIME",
    help=f"Instead of --delay, when the job is due: {_TIME_FORMS}. A time in the past means now.",
)
@click.option(
    "--priority",
    type=click.IntRange(-MAX_PRIORITY, MAX_PRIORITY),
    default=0,
    metavar="N",
    help="Of the jobs that are due, those with a higher priority are delivered first.",
)
@click.option("--fail-if-duplicate", is_flag=True, help="Exit with 1 if a job with this --id waits or runs.")
@once_option
@write_options
def put(
    *,
    name: str,
    value: bytes,
    job_id: str | None,
    delay: float,
    at: datetime | None,
    priority: int,
    fail_if_duplicate: bool,
    idempotency_key: str | None,
    client: Client,
    output: str,
) -> None:
    """Add the job VALUE to the queue NAME, and print its id.

    If VALUE is "-", it is read from standard input.
    """
    if delay and at is not None:
        raise click.UsageError("Use --delay or --at, not both.")
    if value == b"-":
        value = sys.stdin.buffer.read()
    job_id = client.queue(name).put(
        value,
        id=job_id,
        delay=delay,
        at=at,
        priority=priority,
        if_duplicate="raise" if fail_if_duplicate else "ignore",
        idempotency_key=idempotency_key,
    )
    show({"id": job_id}, output, job_id)


@queue.command("list")
@click.argument("name", callback=_name, required=False)
@read_options
def list_queues(name: str | None, client: Client, output: str) -> None:
    """Count the jobs of all queues that you may read.

    With a NAME, count those of one queue, and list its dead letters.
    """
    stats = client.queues() if name is None else {name: client.queue(name).stats()}
    letters = () if name is None else client.queue(name).dead_letters()
    if output == "json":
        dead = {} if name is None else {"dead_letters": [_document(each) for each in letters]}
        print_json({"queues": [{"name": key, **asdict(each)} for key, each in stats.items()], **dead})
        return
    rows = [_stats_row(key, each) for key, each in stats.items()]
    print_rows(("queue", *_COUNTS, "oldest", "paused"), rows, empty="There are no queues.", numbers=_COUNTS)
    if letters:
        click.echo()
        print_rows(("dead letter", "time", "attempts", "error", "value"), [_row(each) for each in letters])


@queue.command("jobs")
@name_argument
@click.option(
    "--state", type=click.Choice(_COUNTS), help="Only jobs in this state. Default: all that aren't dead."
)
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="List only the first N jobs.")
@read_options
def list_jobs(name: str, state: JobState | None, limit: int | None, client: Client, output: str) -> None:
    """List the jobs of a queue in the order of their delivery, without taking them."""
    jobs = islice(client.queue(name).jobs(state), limit)
    if output == "json":
        print_json({"jobs": [_job_document(each) for each in jobs]})
    else:
        rows = [_job_row(each, each.value[:_PREVIEW_BYTES]) for each in jobs]
        print_rows(_JOB_COLUMNS, rows, empty="There are no jobs.", numbers=("priority", "attempts"))


@queue.command("show")
@name_argument
@click.argument("job_id", metavar="ID", callback=_id)
@read_options
def show_job(name: str, job_id: str, client: Client, output: str) -> None:
    """Show a job or a dead letter with its whole value, without taking it."""
    if (job := client.queue(name).job(job_id)) is None:
        raise Failure(
            f"there is no job {_cell(job_id)} in the queue {_cell(name)}. It may be done or cancelled"
        )
    fields = list(zip(_JOB_COLUMNS, _job_row(job, job.value), strict=True))
    show(_job_document(job), output, plain_columns(fields))


@queue.command()
@name_argument
@write_options
def pause(name: str, client: Client, output: str) -> None:
    """Deliver no further jobs of a queue. Those that run may finish, and jobs can still be put."""
    client.queue(name).pause()
    show({"paused": True}, output, f"paused {_cell(name)}")


@queue.command()
@name_argument
@write_options
def resume(name: str, client: Client, output: str) -> None:
    """Deliver the jobs of a paused queue again."""
    client.queue(name).resume()
    show({"paused": False}, output, f"resumed {_cell(name)}")


@queue.command()
@name_argument
@click.option(
    "--state",
    cls=CommandLineOption,
    type=click.Choice(["waiting", "delayed", "dead"]),
    help="Only jobs in this state. Default: those that wait or are delayed.",
)
@click.option("--yes", is_flag=True, help="Don't ask for confirmation.")
@write_options
def clear(
    name: str, state: Literal["waiting", "delayed", "dead"] | None, yes: bool, client: Client, output: str
) -> None:
    """Remove the jobs of a queue, except those that run. It asks for confirmation."""
    if not yes:
        if output == "json":
            raise click.UsageError("Use --output json with --yes.")
        stats, states = client.queue(name).stats(), ("waiting", "delayed") if state is None else (state,)
        jobs = " and ".join(counted(getattr(stats, each), f"{each} job") for each in states)
        click.confirm(f"Remove {jobs} from the queue {_cell(name)}?", abort=True, err=True)
    removed = client.queue(name).clear(state)
    show({"removed": removed}, output, f"removed {counted(removed, 'job')}")


@queue.command()
@name_argument
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "is_all", is_flag=True, help="Retry all dead letters of the queue.")
@write_options
def retry(name: str, ids: Sequence[str], is_all: bool, client: Client, output: str) -> None:
    """Put dead letters back into their queue. Their attempts are counted anew."""
    if is_all == bool(ids):
        raise click.UsageError("Give the ids of dead letters, or use --all.")
    jobs = client.queue(name)
    ids = ids or [each.id for each in jobs.dead_letters()]
    _for_each(
        ids, jobs.retry_dead_letter, "retried", "there is no such dead letter, or a job has its id", output
    )


@queue.command()
@name_argument
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
@write_options
def cancel(name: str, ids: Sequence[str], client: Client, output: str) -> None:
    """Remove jobs or dead letters. A job that runs isn't interrupted."""
    _for_each(ids, client.queue(name).cancel, "cancelled", "there is no such job or dead letter", output)


@queue.command(cls=ParentCommand)
@name_argument
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--max-attempts",
    type=click.IntRange(1, MAX_ATTEMPTS),
    default=5,
    metavar="N",
    help="Give up a job after N attempts. It is then kept as a dead letter.",
)
@click.option(
    "--backoff",
    callback=_delay,
    default="5s",
    metavar="DURATION",
    help="The delay after a job's first failure. It doubles with each further one.",
)
@ttl_option("If this process dies, its job is delivered again after this time.")
@supervision_options
@write_options
def work(
    *,
    name: str,
    command: tuple[str, ...],
    max_attempts: int,
    backoff: float,
    ttl_s: float,
    supervision: Supervision,
    client: Client,
    output: str,
) -> None:
    """Run COMMAND for each job of the queue NAME, one at a time.

    COMMAND reads the job from standard input. If it exits with 0, the job is done. Otherwise, it is retried.
    Its environment has RAFTKV_JOB_ID, RAFTKV_JOB_ATTEMPT and RAFTKV_FENCING_TOKEN.

    After SIGTERM, the current job may finish within --grace, and this process exits with 0.
    """
    if shutil.which(command[0]) is None:
        raise Failure(f"there is no command {command[0]!r}, so every job would fail. No job was taken")
    ttl_s = max(MIN_TTL_S, ttl_s)

    def run(job: Job) -> None:
        variables = {
            "RAFTKV_JOB_ID": job.id,
            "RAFTKV_JOB_ATTEMPT": str(job.attempt),
            "RAFTKV_FENCING_TOKEN": str(job.fencing_token),
        }
        with tempfile.TemporaryFile() as stdin:
            stdin.write(job.value)
            stdin.seek(0)
            try:
                run_job(job, command, variables, supervision, ttl_s=ttl_s, on_stop=worker.stop, stdin=stdin)
            except CommandPrevented as prevented:
                warn(f"{job!r} returns to the queue: {prevented}")
                with suppress(JobLost):
                    job.release()

    # Without retries, a change of the cluster's leader during an acknowledgement would repeat the job.
    with warnings_shown(), connect(client.endpoints, client.timeout_s, idempotent=True) as worker:
        begin_supervising(worker.stop)
        worker.queue(name, ttl=ttl_s, max_attempts=max_attempts, backoff=backoff).work(run, grace=None)


def _for_each(ids: Sequence[str], act: Callable[[str], bool], done: str, why_not: str, output: str) -> None:
    missed = [each for each in ids if not act(each)]
    changed = [each for each in ids if each not in missed]
    show({done: changed}, output, f"{done} {len(changed)} of {len(ids)}")
    if missed:
        raise Failure(f"not {done}, because {why_not}: {', '.join(map(_cell, missed))}")


def _stats_row(name: str, stats: QueueStats) -> list[str]:
    counts = [str(getattr(stats, state)) for state in _COUNTS]
    return [_cell(name), *counts, rough_age(stats.oldest_age_s * 1000), "yes" if stats.paused else "no"]


def _job_document(job: JobInfo) -> dict[str, object]:
    document = asdict(job) | {"time": job.time and job.time.isoformat()}
    del document["value"]
    return document | field("value", job.value)


def _job_row(job: JobInfo, value: bytes) -> list[str]:
    time = "" if job.time is None else job.time.isoformat(timespec="seconds")
    numbers = str(job.priority), str(job.attempts)
    return [_cell(job.id), job.state, *numbers, time, _cell(job.error), printable(value)]


def _document(letter: DeadLetter) -> dict[str, object]:
    record = {
        "error": letter.error,
        "time": letter.time and letter.time.isoformat(),
        "attempts": letter.attempts,
    }
    return {"id": letter.id, **record, **field("value", letter.value)}


def _row(letter: DeadLetter) -> list[str]:
    time = "" if letter.time is None else letter.time.isoformat()
    value = printable(letter.value[:_PREVIEW_BYTES])
    return [_cell(letter.id), time, str(letter.attempts), _cell(letter.error), value]


def _cell(text: str) -> str:
    return printable(key_bytes(text))
