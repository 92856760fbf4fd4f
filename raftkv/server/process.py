"""Runs a node as a standalone process: signal handling, GC tuning and other process-wide settings."""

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
from raftkv.server.bootstrap.discovery import open_http_discovery
from raftkv.server.host.secrets import NodeSecrets
from raftkv.server.monitors.reachability import warn_if_unreachable
from raftkv.server.os_environment import OsEnvironment, raise_open_file_limit
from raftkv.server.runtime import NodeRuntime
from raftkv.server.systemd import SystemdNotifier
from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import FileLock

logger = get_logger(__name__)

# The thresholds of the young, middle and old generation. A node has many objects but few reference cycles, so
# collect rarely. Keep the middle generation small, because collecting it takes up to 5 ms per 10,000 objects.
_GC_THRESHOLDS = (10_000, 1, 150)

_FULL_GC_INTERVAL_S = 60.0

# The periodic full collection is skipped above this object count. About 400,000 objects are the program
# itself, which ``gc.freeze`` excludes. Scanning the others takes up to about 100 ms, a third of the default
# election timeout.
_MAX_GC_OBJECTS = 1_000_000

# Each stored key has two bytes objects: the key and its row (the encoded value and metadata). The collector
# visits both, but they refer to nothing. Together they take about 80 ns, half as long as a costly object,
# or 140 ns on an overloaded machine.
_BLOCKS_PER_KEY = 2
_GC_OBJECTS_PER_KEY = 0.5

# A second signal within this time is ignored, because `timeout` sends its signal twice: to its child and to
# the process group.
_SIGNAL_DEBOUNCE_S = 0.5

# By default, the disk thread would wait up to 5 ms for the event loop to release the GIL.
_GIL_SWITCH_INTERVAL_S = 0.0005

# The whole stack of each thread counts against `ulimit -d`. With Linux's default of 8 MiB, a node's threads
# take more than ``server.host.memory`` reserves for them.
_THREAD_STACK_BYTES = 2 << 20


def serve(config: Config) -> None:
    """Run a node until it is stopped. Raises ``FatalNodeError`` if it can't start or fails."""
    # The imported modules live as long as the process, so no collection needs to scan them.
    gc.freeze()
    gc.enable()
    raise_open_file_limit()
    threading.stack_size(_THREAD_STACK_BYTES)
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL_S)
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None

    # uvloop isn't available on all platforms.
    with suppress(ImportError):
        import uvloop  # noqa: PLC0415

        loop_factory = uvloop.new_event_loop

    # Ignore SIGHUP during startup and exit. Unlike a handler, SIG_IGN is inherited by the subprocess that
    # restores a backup, and stays in effect while the interpreter shuts down.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        asyncio.run(_serve(config, _install_sighup_handler), loop_factory=loop_factory)
    finally:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def handle_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle an event loop exception, logging errors of abandoned connections only at debug level.

    If a request to another group times out during its TLS handshake, uvloop 0.24 may still write to the
    closed socket, or report that the peer has closed it. By then, the request has already failed with its own
    error.
    """
    error = context.get("exception")
    future = context.get("future")

    # Only the error's text identifies this case, because that transport's ``is_closing`` returns False.
    is_late_write = context["message"] == "Fatal error on SSL protocol" and "handler is closed" in str(error)
    # The peer's reset was stored in a plain future that nobody awaits any more.
    is_unread_reset = isinstance(error, ConnectionError) and future and not isinstance(future, asyncio.Task)
    if is_late_write or is_unread_reset:
        logger.debug("An abandoned connection has failed", reason=str(error))
    else:
        loop.default_exception_handler(context)


async def _serve(config: Config, on_loaded: Callable[[NodeSecrets], None] = lambda secrets: None) -> None:
    """Lock the data directory and run the node. ``on_loaded`` is called once it has loaded its data."""
    asyncio.get_running_loop().set_exception_handler(handle_loop_exception)
    warn_if_unreachable(config)
    secrets = await NodeSecrets.load(config)
    lock = lock_data_dir(OsFileSystem(), config.data_dir)
    notifier = SystemdNotifier()
    notifier_task = asyncio.create_task(notifier.run())
    try:
        # ``_run_node`` sets the real callback.
        signals = StopSignalHandler(on_stop=lambda signal_name: None)
        with deduplicate_logs():
            must_restart = True
            while must_restart:
                must_restart = await _run_node(config, lock, secrets, signals, on_loaded, notifier=notifier)
        logger.info("Stopped")
    finally:
        notifier_task.cancel()
        lock.release()


async def _run_node(
    config: Config,
    lock: FileLock,
    secrets: NodeSecrets,
    signals: StopSignalHandler,
    on_loaded: Callable[[NodeSecrets], None],
    *,
    notifier: SystemdNotifier,
) -> bool:
    """Find the cluster, load the data, and run the node. Return True if it must start over to rejoin."""
    files = OsFileSystem()
    notifier.on_discovery()
    discovery = open_http_discovery(config, secrets)
    join_task = asyncio.ensure_future(
        restoring.restore_or_join(config, files, discovery, notifier.on_bootstrap_phase)
    )
    signals.on_stop = lambda _: join_task.cancel()
    with suppress(asyncio.CancelledError):
        identity = await join_task

    # Check the flag, because a signal may have arrived too late to cancel the task.
    if signals.has_received_signal:
        return False

    notifier.on_loading()

    # Loading creates live objects, not garbage, and scanning them would double the load time.
    gc.disable()
    startup_state = startup.load_startup_state(config, files, identity)
    runtime = NodeRuntime(config, startup_state, OsEnvironment(config, secrets, lock))
    signals.on_stop = runtime.stop
    # Exclude the loaded data, which is mostly long-lived, from garbage collection.
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    gc.enable()
    on_loaded(secrets)
    gc_task = asyncio.create_task(run_periodic_gc(lambda: len(startup_state.machine.store)))
    try:
        with _measure_gc_pauses(runtime.metrics.gc_pause):
            await runtime.run(lambda: notifier.on_serving(runtime.database))
    finally:
        gc_task.cancel()
    return runtime.must_rejoin


async def run_periodic_gc(count_keys: Callable[[], int]) -> None:
    """Run a full garbage collection once a minute until cancelled, unless it could be slow.

    aiohttp leaves a closed WebSocket in a reference cycle, together with its buffers. Python triggers
    collections by object count, not by size, so a quiet node could accumulate thousands of such connections
    before its first full collection.

    Breaking the cycles would need aiohttp's private attributes, and wouldn't help against the next library
    that makes one. With many objects, a collection could pause the node long enough to cause an election.
    """
    while True:
        await asyncio.sleep(_FULL_GC_INTERVAL_S)

        # Estimate one object per memory block. With another allocator, as under PYTHONMALLOC=malloc, Python
        # reports no blocks at all, so the cost is unknown and the collection is skipped.
        object_count = sys.getallocatedblocks() - (_BLOCKS_PER_KEY - _GC_OBJECTS_PER_KEY) * count_keys()
        if 0 < object_count < _MAX_GC_OBJECTS:
            gc.collect()


def _install_sighup_handler(secrets: NodeSecrets) -> None:
    """Install a SIGHUP handler that reloads the certificates and root tokens.

    ``loop.add_signal_handler`` is unsuitable, because closing the loop would restore the default action,
    which terminates the process.
    """
    loop = asyncio.get_running_loop()

    def reload() -> None:
        logger.info("Received SIGHUP: reloading certificates and root tokens, if there are any")
        secrets.request_reload()

    def on_signal(signum: int, frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(reload)

    signal.signal(signal.SIGHUP, on_signal)


class StopSignalHandler:
    """Handles SIGTERM and SIGINT by calling ``on_stop`` with the signal's name.

    ``on_stop`` is reassigned as the node moves from startup to serving.
    """

    def __init__(self, on_stop: Callable[[str], object]) -> None:
        self.on_stop = on_stop
        self.has_received_signal = False
        self._loop = asyncio.get_running_loop()
        self._first_signal_at_s = 0.0
        for signum in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(signum, self._on_signal, signum.name)

    def _on_signal(self, name: str) -> None:
        now_s = self._loop.time()
        if self.has_received_signal and now_s - self._first_signal_at_s < _SIGNAL_DEBOUNCE_S:
            return
        if not self.has_received_signal:
            self.has_received_signal = True
            self._first_signal_at_s = now_s
        self.on_stop(name)


@contextmanager
def _measure_gc_pauses(pauses: Histogram) -> Iterator[None]:
    """Within the block, record the duration of each garbage collection."""
    started_at_s = 0.0

    def on_gc_phase(phase: str, _: dict[str, Any]) -> None:
        nonlocal started_at_s
        if phase == "start":
            started_at_s = perf_counter()
        else:
            pauses.observe(perf_counter() - started_at_s)

    gc.callbacks.append(on_gc_phase)
    try:
        yield
    finally:
        gc.callbacks.remove(on_gc_phase)
