"""HTTP, TCP and shell command health checks for ``raftkv service register``.

The ``make_*_probe`` functions are click callbacks. They return None if their option wasn't given.
"""

import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus

import click
import urllib3

from raftkv.base.threads import run_in_daemon_thread
from raftkv.cli.coordination.orphans import spawn_tracked_process
from raftkv.cli.output import print_message

_MAX_PORT = 65535

HealthProbe = Callable[[float], None]
"""A function that checks the instance once, given a timeout in seconds. It raises if the check fails."""


class BackgroundHealthChecker:
    """Runs a probe periodically in a thread that starts immediately, and reports changes on stderr.

    ``on_result`` is called from that thread after each probe.
    """

    def __init__(
        self, probe: HealthProbe, interval_s: float, on_result: Callable[[], object] = lambda: None
    ) -> None:
        self.is_healthy = False
        self._on_result = on_result
        run_in_daemon_thread(self._run_probe_loop, probe, interval_s)

    def _run_probe_loop(self, probe: HealthProbe, interval_s: float) -> None:
        # None at first, so that the first result is always reported.
        was_healthy = None
        while True:
            next_probe_at_s = time.monotonic() + interval_s
            try:
                probe(interval_s)
                self.is_healthy = True
                message = "the health check passes"
            except Exception as error:
                # Treat any exception as a failure, so that a stale success never stays in effect.
                self.is_healthy = False
                message = f"the health check fails, so the instance isn't listed: {error}"
            if self.is_healthy != was_healthy:
                with suppress(OSError):
                    print_message(message, err=True)
            was_healthy = self.is_healthy
            self._on_result()
            time.sleep(max(0.0, next_probe_at_s - time.monotonic()))


def make_http_probe(ctx: click.Context, parameter: click.Parameter, url: str | None) -> HealthProbe | None:
    if url is None:
        return None
    if not url.startswith(("http://", "https://")):
        raise click.BadParameter("the URL must begin with http:// or https://")

    def probe(timeout_s: float) -> None:
        with urllib3.PoolManager(retries=False, timeout=urllib3.Timeout(total=timeout_s)) as pool:
            response = pool.request("GET", url, preload_content=False)
            response.close()
        if not HTTPStatus.OK <= response.status < HTTPStatus.BAD_REQUEST:
            raise OSError(f"status {response.status}")

    return probe


def make_tcp_probe(ctx: click.Context, parameter: click.Parameter, address: str | None) -> HealthProbe | None:
    if address is None:
        return None
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) <= _MAX_PORT:
        raise click.BadParameter("the address must be HOST:PORT")
    return lambda timeout_s: socket.create_connection((host.strip("[]"), int(port)), timeout_s).close()


def make_command_probe(
    ctx: click.Context, parameter: click.Parameter, command: str | None
) -> HealthProbe | None:
    if command is None:
        return None

    def probe(timeout_s: float) -> None:
        devnull = subprocess.DEVNULL
        with spawn_tracked_process(
            lambda: subprocess.Popen(
                ["/bin/sh", "-c", command], stdin=devnull, stdout=devnull, process_group=0
            )
        ) as process:
            try:
                exit_code = process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                raise OSError(f"no result within {timeout_s:g} s") from None
        if exit_code:
            raise OSError(f"exit code {exit_code}")

    return probe
