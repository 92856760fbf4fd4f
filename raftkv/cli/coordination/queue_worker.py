"""``raftkv queue work``: run a command for each job of a queue."""

import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import IO

import click

from raftkv import Client, Job, RaftkvError
from raftkv.cli.client_log import show_client_warnings, show_done_jobs, warn_on_stderr
from raftkv.cli.config_file import CommandLineOnlyOption
from raftkv.cli.coordination.queue_hints import warn_if_unknown_queue
from raftkv.cli.coordination.queue_parameters import name_argument, parse_delay_option, validate_queue_names
from raftkv.cli.coordination.supervision import (
    MIN_TTL_S,
    CommandAborted,
    CommandSpawnFailed,
    SupervisionLimits,
    init_supervisor,
    run_job_command,
    supervision_options,
)
from raftkv.cli.options import ProgramRunningCommand, connect, pass_write_client, ttl_option
from raftkv.cli.output import CliError
from raftkv.client.retry_state import compute_backoff_s
from raftkv.protocol.queues import MAX_ATTEMPTS

# How often a worker checks for a stop request during backoff.
_POLL_S = 0.05


@click.command(cls=ProgramRunningCommand)
@name_argument
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--also",
    "others",
    cls=CommandLineOnlyOption,
    callback=validate_queue_names,
    multiple=True,
    metavar="NAME",
    help="Also work on this queue. Queues are served round-robin. Can be repeated.",
)
@click.option("--until-empty", is_flag=True, help="Exit as soon as no job is due.")
@click.option("--max-jobs", type=click.IntRange(1, 10**18), metavar="N", help="Exit after N job attempts.")
@click.option(
    "--max-attempts",
    type=click.IntRange(1, MAX_ATTEMPTS),
    default=5,
    metavar="N",
    help="Stop retrying a job after N attempts. It is then kept as a dead letter.",
)
@click.option(
    "--backoff",
    callback=parse_delay_option,
    default="5s",
    metavar="DURATION",
    help="The delay after a job's first failure. It doubles with each further one.",
)
@ttl_option("If this process dies, its job is delivered again after this time.")
@supervision_options
@pass_write_client
def work(
    *,
    name: str,
    command: tuple[str, ...],
    others: tuple[str, ...],
    until_empty: bool,
    max_jobs: int | None,
    max_attempts: int,
    backoff: float,
    ttl_s: float,
    supervision: SupervisionLimits,
    client: Client,
    output: str,
) -> None:
    """Run COMMAND for each job of the queue NAME, one at a time.

    COMMAND reads the job from standard input. If it exits with 0, the job is done. Otherwise, it is retried.
    Its environment has RAFTKV_JOB_QUEUE, RAFTKV_JOB_ID, RAFTKV_JOB_ATTEMPT and RAFTKV_FENCING_TOKEN.
    Each job that is done or fails is reported on standard error.

    If COMMAND can't be started, the job returns to the queue, and the attempt doesn't count. The worker
    retries after a backoff. With --until-empty or --max-jobs, it exits with 1 instead.

    If the job is cancelled, COMMAND gets SIGTERM, and SIGKILL after --grace.

    After SIGTERM, the current job may finish within --grace, and this process exits with 0.
    """
    if shutil.which(command[0]) is None:
        raise CliError(f"there is no command {command[0]!r}, so every job would fail. No job was claimed")
    ttl_s = max(MIN_TTL_S, ttl_s)

    # Use idempotent retries, or a Raft leader change during an acknowledgement would repeat the job.
    with (
        show_client_warnings(),
        connect(client.endpoints, client.timeout_s, idempotent=True, long_running=True) as worker,
    ):
        init_supervisor(worker.stop)
        for queue_name in (name, *others):
            warn_if_unknown_queue(client, queue_name, may_be_new=True)
        runner = _JobCommandRunner(
            worker, command, supervision, ttl_s, stop_on_start_failure=until_empty or max_jobs is not None
        )
        handlers = {}
        for queue_name in dict.fromkeys((name, *others)):  # without duplicates, in order
            job_queue = worker.queue(queue_name, ttl=ttl_s, max_attempts=max_attempts, backoff=backoff)
            handlers[job_queue] = partial(runner.run, queue_name)

        # ``run_job_command`` enforces the grace period, so the worker needs none.
        with show_done_jobs():
            worker.work(handlers, grace=None, until_empty=until_empty, max_jobs=max_jobs)
    if runner.fatal_error is not None:
        raise runner.fatal_error


@dataclass
class _JobCommandRunner:
    """The job handler of ``raftkv queue work``, which runs a command for each job.

    If the command can't be started, the job is released and the worker backs off. With
    ``stop_on_start_failure``, the worker stops instead, and the error is stored in ``fatal_error``.
    """

    worker: Client
    command: tuple[str, ...]
    supervision: SupervisionLimits
    ttl_s: float
    stop_on_start_failure: bool
    fatal_error: CliError | None = None
    _consecutive_start_failures: int = 0

    def run(self, queue_name: str, job: Job) -> None:
        """Run the command for ``job``.

        Unless the job was released here, the worker acknowledges it when this returns. If the command fails,
        ``CommandFailed`` propagates, and the worker records a failed attempt.
        """
        env_vars = {
            "RAFTKV_JOB_QUEUE": queue_name,
            "RAFTKV_JOB_ID": job.id,
            "RAFTKV_JOB_ATTEMPT": str(job.attempt),
            "RAFTKV_FENCING_TOKEN": str(job.fencing_token),
        }

        # Every outcome except another start failure resets the counter.
        previous_start_failures = self._consecutive_start_failures
        self._consecutive_start_failures = 0
        try:
            with self._open_job_input(job) as stdin:
                run_job_command(
                    job,
                    self.command,
                    env_vars,
                    self.supervision,
                    ttl_s=self.ttl_s,
                    on_stop=self.worker.stop,
                    stdin=stdin,
                    is_cancelled=lambda: job._is_cancelled,
                )
        except CommandAborted as aborted:
            if not job._is_cancelled:
                _release_job(job, aborted)
        except CommandSpawnFailed as error:
            self._consecutive_start_failures = previous_start_failures + 1
            _release_job(job, error)
            self._back_off_or_stop_worker(error)

    @contextmanager
    def _open_job_input(self, job: Job) -> Iterator[IO[bytes]]:
        """Yield a file with the job's value. Unlike a pipe, a file is complete even if this process dies."""
        with ExitStack() as stack:
            try:
                file = stack.enter_context(_create_anonymous_file())
                unwritten = memoryview(job.value)
                while unwritten:
                    unwritten = unwritten[file.write(unwritten) :]
                file.seek(0)
            except OSError as error:
                raise CommandSpawnFailed(self.command, f"its input can't be prepared: {error}") from None
            yield file

    def _back_off_or_stop_worker(self, error: CommandSpawnFailed) -> None:
        if self.stop_on_start_failure:
            self.fatal_error = CliError(f"{error}. The attempt doesn't count")
            self.worker.stop()
            return
        backoff_s = compute_backoff_s(self._consecutive_start_failures)
        warn_on_stderr(f"The attempt doesn't count. This worker takes its next job in {backoff_s:.0f} s")
        deadline_s = time.monotonic() + backoff_s
        while time.monotonic() < deadline_s and not self.worker.stopping:
            time.sleep(_POLL_S)


def _create_anonymous_file() -> IO[bytes]:
    """Return an anonymous, unbuffered file: in memory if ``memfd_create`` is available, otherwise on disk."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("job"), "w+b", buffering=0)
    return tempfile.TemporaryFile(buffering=0)


def _release_job(job: Job, reason: Exception) -> None:
    """Return the job to its queue. If this worker still holds the job, the attempt doesn't count."""
    warn_on_stderr(f"{job!r} returns to the queue: {reason}")

    # If the cluster doesn't respond, the client releases the job later.
    with suppress(RaftkvError):
        job.release()
