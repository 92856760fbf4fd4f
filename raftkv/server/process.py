"""Runs a node as a process: signals, garbage collection, and other settings of the whole process."""

from __future__ import annotations

import asyncio
import gc
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from time import perf_counter
from typing import Any

from raftkv.base.logs import deduplicate_logs, get_logger
from raftkv.base.metrics import Histogram
from raftkv.config import Config
from raftkv.server.bootstrap import restoring, startup
from raftkv.server.bootstrap.discovery import http_discovery
from raftkv.server.os_environment import OsEnvironment, raise_open_file_limit
from raftkv.server.runtime import NodeRuntime
from raftkv.server.secrets import NodeSecrets
from raftkv.server.systemd import StartupNotifier
from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import FileLock

logger = get_logger(__name__)

# There are many objects and few cycles, so collect rarely. But keep the middle generation small:
# it takes up to 5 ms per 10,000 objects.
_GC_THRESHOLDS = (10_000, 1, 150)

_COLLECT_EVERY_S = 60.0

# The program itself has about half of these. Visiting the other half takes up to about 50 ms.
_MAX_GC_OBJECTS = 600_000

# A second signal within this time is ignored, because `timeout` sends its signal twice: to its child and to
# the process group.
_SIGNAL_DEBOUNCE_S = 0.5

# With the default interval, the disk thread would wait up to 5 ms for the event loop.
_SWITCH_INTERVAL_S = 0.0005

# The whole stack of each thread counts against `ulimit -d`. With Linux's default of 8 MiB, a node's threads
# take more than ``server.memory`` reserves for them.
_STACK_BYTES = 2 << 20


def serve(config: Config) -> None:
    """Run a node until it is stopped. Raises ``FatalNodeError`` if it can't start or fails."""
    raise_open_file_limit()
    threading.stack_size(_STACK_BYTES)
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    runner = asyncio.run

    # uvloop isn't available on all platforms.
    with suppress(ImportError):
        import uvloop  # noqa: PLC0415

        runner = uvloop.run

    # While the node starts and exits, SIGHUP is ignored. Unlike a handler, that also holds for the process
    # that restores a backup, and while the interpreter shuts down.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        runner(_serve(config, _reload_on_sighup))
    finally:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def report_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error of the event loop, unless it is about a connection that was given up.

    If a request to another group times out during its TLS handshake, uvloop 0.24 may still write to the
    closed socket (``findings/uvloop-cancelled-tls-connect.sh``), or report that the peer has closed it. The
    request has its own error by then.
    """
    error = context.get("exception")
    future = context.get("future")

    # Only the error's text identifies this case, because that transport's ``is_closing`` returns False.
    is_late_write = context["message"] == "Fatal error on SSL protocol" and "handler is closed" in str(error)
    is_unread_reset = isinstance(error, ConnectionError) and future and not isinstance(future, asyncio.Task)
    if is_late_write or is_unread_reset:
        logger.debug("An abandoned connection has failed", reason=str(error))
    else:
        loop.default_exception_handler(context)


async def _serve(config: Config, on_run: Callable[[NodeSecrets], None] = lambda secrets: None) -> None:
    """``on_run`` is called when the node has loaded its data."""
    asyncio.get_running_loop().set_exception_handler(report_loop_error)
    secrets = await NodeSecrets.load(config)
    lock = lock_data_dir(OsFileSystem(), config.data_dir)
    notifier = StartupNotifier()
    notifying = asyncio.create_task(notifier.run())
    try:
        signals = StopSignalHandler(lambda _: None)
        with deduplicate_logs():
            while await _run_node(config, lock, secrets, signals, on_run, notifier=notifier):
                pass
        logger.info("Stopped")
    finally:
        notifying.cancel()
        lock.release()


async def _run_node(
    config: Config,
    lock: FileLock,
    secrets: NodeSecrets,
    signals: StopSignalHandler,
    on_run: Callable[[NodeSecrets], None],
    *,
    notifier: StartupNotifier,
) -> bool:
    """Find the cluster, load the data, and run the node. Returns whether that must be repeated."""
    files = OsFileSystem()
    notifier.on_discovery()
    discovery = http_discovery(config, secrets)
    entering = asyncio.ensure_future(restoring.restore_or_join(config, files, discovery, notifier.on_waiting))
    signals.stop = lambda _: entering.cancel()
    with suppress(asyncio.CancelledError):
        identity = await entering

    # The signal may have come too late to cancel anything, so check for it explicitly.
    if signals.received:
        return False

    notifier.on_loading()

    # The loaded data isn't garbage, and scanning it would double the time for loading.
    gc.disable()
    begin = startup.load_startup_state(config, files, identity)
    process = NodeRuntime(config, begin, OsEnvironment(config, secrets, lock))
    signals.stop = process.stop
    # The loaded data lives as long as the process, so exclude it from garbage collection.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    gc.enable()
    on_run(secrets)
    collecting = asyncio.create_task(run_periodic_gc(lambda: len(begin.machine.store)))
    try:
        with _measure_gc_pauses(process.metrics.gc_pause):
            await process.run(lambda: notifier.on_open(process.database))
    finally:
        collecting.cancel()
    return process.must_rejoin


async def run_periodic_gc(count_keys: Callable[[], int]) -> None:
    """Collect all garbage once a minute, unless that could take long (decision 65). Runs until cancelled.

    aiohttp leaves a closed WebSocket in a reference cycle, together with its buffers. Python counts objects,
    not bytes, so a quiet node could keep thousands of such connections before its first full collection.
    """
    # A key and its row are two objects. The collector skips their dictionary, but only up to Python 3.13.
    skipped_per_key = 0 if gc.is_tracked({b"key": b"row"}) else 2
    while True:
        await asyncio.sleep(_COLLECT_EVERY_S)

        # With another allocator, as under PYTHONMALLOC=malloc, Python reports no blocks at all.
        if 0 < sys.getallocatedblocks() - skipped_per_key * count_keys() < _MAX_GC_OBJECTS:
            gc.collect()


def _reload_on_sighup(secrets: NodeSecrets) -> None:
    """NB: the event loop's own signal handlers wouldn't do. When it closes, it restores the default action,
    which ends the process.
    """
    loop = asyncio.get_running_loop()

    def reload() -> None:
        logger.info("Received SIGHUP: reloading certificates and root tokens, if there are any")
        secrets.reload()

    def on_signal(number: int, frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(reload)

    signal.signal(signal.SIGHUP, on_signal)


class StopSignalHandler:
    """Calls ``stop`` with the name of each SIGTERM and SIGINT that comes from now on."""

    def __init__(self, stop: Callable[[str], object]) -> None:
        self.stop = stop
        self.received = False
        self._loop = asyncio.get_running_loop()
        self._first_signal_s = 0.0
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._on_signal, number.name)

    def _on_signal(self, name: str) -> None:
        now_s = self._loop.time()
        if self.received and now_s - self._first_signal_s < _SIGNAL_DEBOUNCE_S:
            return
        if not self.received:
            self.received, self._first_signal_s = True, now_s
        self.stop(name)


@contextmanager
def _measure_gc_pauses(pauses: Histogram) -> Iterator[None]:
    """Within the block, record the duration of each garbage collection."""
    began_s = 0.0

    def look(phase: str, _: dict[str, Any]) -> None:
        nonlocal began_s
        if phase == "start":
            began_s = perf_counter()
        else:
            pauses.observe(perf_counter() - began_s)

    gc.callbacks.append(look)
    try:
        yield
    finally:
        gc.callbacks.remove(look)
