"""``raftkv queue ...``: put jobs, run a command for each, and look after dead letters."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict

import click

from raftkv import Client, DeadLetter, Job, JobLost, PermissionDenied
from raftkv.base.queues import MAX_ATTEMPTS, checked_id
from raftkv.base.text import rough_age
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
from raftkv.cli.output import Failure, print_json, print_rows, printable, show
from raftkv.cli.units import parse_duration
from raftkv.client.encoding import field, key_bytes
from raftkv.client.recipes.base import prefix_of
from raftkv.client.recipes.job import checked_delay_s

_COUNTS = ("waiting", "delayed", "running", "dead")
_PREVIEW_BYTES = 60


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
@once_option
@write_options
def put(
    *,
    name: str,
    value: bytes,
    job_id: str | None,
    delay: float,
    idempotency_key: str | None,
    client: Client,
    output: str,
) -> None:
    """Add the job VALUE to the queue NAME, and print its id.

    If VALUE is "-", it is read from standard input.
    """
    if value == b"-":
        value = sys.stdin.buffer.read()
    job_id = client.queue(name).put(value, id=job_id, delay=delay, idempotency_key=idempotency_key)
    show({"id": job_id}, output, job_id)


@queue.command("list")
@click.argument("name", callback=_name, required=False)
@read_options
def list_queues(name: str | None, client: Client, output: str) -> None:
    """Count the jobs of all queues. With a NAME, count those of one, and list its dead letters."""
    stats = {each: client.queue(each).stats() for each in (_names(client) if name is None else [name])}
    letters = () if name is None else client.queue(name).dead_letters()
    if output == "json":
        dead = {} if name is None else {"dead_letters": [_document(each) for each in letters]}
        print_json({"queues": [{"name": key, **asdict(each)} for key, each in stats.items()], **dead})
        return
    rows = [
        [_cell(key), *(str(getattr(each, state)) for state in _COUNTS), rough_age(each.oldest_age_s * 1000)]
        for key, each in stats.items()
    ]
    print_rows(("queue", *_COUNTS, "oldest"), rows, empty="There are no queues.", numbers=_COUNTS)
    if letters:
        click.echo()
        print_rows(("dead letter", "time", "attempts", "error", "value"), [_row(each) for each in letters])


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


def _names(client: Client) -> Iterator[str]:
    cursor = None
    while True:
        try:
            page = client.page(prefix="queues/{", delimiter="}/", keys_only=True, cursor=cursor)
        except PermissionDenied as error:
            raise Failure(
                f"{error.detail}. Listing all queues needs the permission read on the prefix 'queues/'. "
                "To see one of your queues, use raftkv queue list NAME"
            ) from None
        for prefix in page.prefixes:
            # Keys that don't have a valid queue name belong to no queue, and are skipped.
            with suppress(ValueError):
                prefix_of("queues", name := prefix.removeprefix("queues/{").removesuffix("}/"))
                yield name
        if (cursor := page.cursor) is None:
            return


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
