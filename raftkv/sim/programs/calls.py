"""Observes what programs do with their clients: for the story, the history, and the timing of faults.

The methods are wrapped in their classes, so that clients which a program creates itself are observed, too.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache, partial, wraps
from itertools import tee
from typing import Any

from raftkv.client.async_client import AsyncClient, AsyncTxnBuilder
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.http.retries import RetryingCall
from raftkv.client.recipes import lifecycle
from raftkv.client.recipes.locks import BaseLock
from raftkv.client.recipes.partitions import AsyncPartitions
from raftkv.errors import Outcome, RaftkvError
from raftkv.sim.programs.formatting import format_call, format_error, format_result, short_repr
from raftkv.sim.programs.host import HostLoop, ProgramLoop
from raftkv.sim.programs.run import get_run
from raftkv.sim.programs.sandbox import patch
from raftkv.sim.world.internals import running_loop
from raftkv.state_machine.commands.commands import OnceForClient
from raftkv.state_machine.commands.results import RejectedResult
from raftkv.state_machine.engine import machine
from raftkv.state_machine.idempotency.numbered_keys import NumberedKey, parse_numbered_key
from raftkv.state_machine.store.slices import Sliced

Method = Callable[..., Any]

_RELEASE_MS = 100.0

# These calls aren't observed, because they aren't a single request about the store's data.
_IGNORED_METHODS = {
    *("close", "partition_table", "status", "cluster", "ready", "transfer", "take_snapshot"),
    *("members", "add_member", "replace_member", "promote_member", "remove_member", "move_member"),
}
_signature = cache(inspect.signature)


@contextmanager
def observe_client_calls() -> Iterator[None]:
    observers: list[tuple[object, str, Method]] = [
        (lifecycle, "_capture_error", _observe_worker_function),
        (BaseLock, "acquire", _observe_lock_acquire),
        (BaseLock, "release", _observe_lock_release),
        (AsyncKeptLease, "start", _observe_lease_start),
        (AsyncPartitions, "changed", _observe_partition_change),
        (RetryingCall, "run", _observe_attempts),
    ]
    for calls in (AsyncClient, AsyncTxnBuilder):
        methods = [name for name, each in vars(calls).items() if inspect.iscoroutinefunction(each)]
        observers += [
            (calls, name, _observe_request)
            for name in methods
            if name[0] != "_" and name not in _IGNORED_METHODS
        ]
    with ExitStack() as stack:
        for owner, name, observer in observers:
            patch(stack, owner, name, _wrap_with_observer(getattr(owner, name), observer))
        patch(stack, lifecycle, "stop_on_sigterm", _stop_on_simulated_sigterm)
        for name, observer in (
            ("execute_once", _observe_idempotent_command),
            ("execute_new_numbered_writes", _observe_idempotent_writes),
        ):
            patch(stack, machine, name, partial(observer, getattr(machine, name)))
        yield


def _stop_on_simulated_sigterm(_: object, stop: Callable[[], None]) -> AbstractContextManager[None]:
    loop = running_loop()
    return loop.sigterm.register_stop_callback(stop) if isinstance(loop, ProgramLoop) else nullcontext()


def _wrap_with_observer(method: Method, observer: Method) -> Method:
    @wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        loop = running_loop()
        is_inner = str(sys._getframe(1).f_globals.get("__name__")).startswith("raftkv.client.")
        if not isinstance(loop, ProgramLoop) or (is_inner and observer is _observe_request):
            return method(*args, **options)
        observing = observer(loop, method, *args, **options)

        # Python shows this name in its warning if the coroutine is never awaited.
        observing.__qualname__ = method.__qualname__
        return observing

    return call


async def _observe_request(
    loop: ProgramLoop, method: Method, client: Any, /, *args: Any, **options: Any
) -> Any:
    run = get_run(loop)
    name = method.__name__

    # The operations may be an iterator, and are needed twice.
    if name == "batch":
        args = (list(args[0] if args else options.pop("operations", ())), *args[1:])
    await run.faults.on_process_step(loop)
    request = method(client, *args, **options)
    arguments = _signature(method).bind(client, *args, **options).arguments
    if isinstance(client, AsyncTxnBuilder):
        arguments["txn"], args = client.txn, (client.txn,)
    text = format_call(name, args, options)
    call = run.history.record_call(loop.name, name, arguments)
    run.faults.record_ttl(arguments.get("ttl"))

    # Only these methods write keys.
    if "idempotency_key" in _signature(method).parameters or name == "delete_prefix":
        run.writes[call] = loop, text
    try:
        result = await request
    except BaseException as error:
        run.history.record_result(call, error)
        loop.record_step(f"calls {text}{format_error(error)}")
        raise
    finally:
        run.writes.pop(call, None)
    run.history.record_result(call, result)
    loop.record_step(f"calls {text}{format_result(result)}")
    await run.faults.on_process_step(loop)
    return result


async def _observe_attempts(loop: ProgramLoop, method: Method, call: RetryingCall[Any]) -> Any:
    """Observes a call's attempts. Each error passes here, also that of a call on a WebSocket."""
    try:
        return await method(call)
    except RaftkvError as error:
        if error.outcome is Outcome.NOT_APPLIED and (
            key := parse_numbered_key(call._request.idempotency_key or "")
        ):
            get_run(loop).outcomes.record_not_applied(key, loop.name, error)
        raise


def _observe_idempotent_command(
    execute: Method, state: Any, key: str | NumberedKey, *args: Any
) -> Sliced[Any]:
    revision = state.store.revision
    result = yield from execute(state, key, *args)
    if isinstance(key, NumberedKey) and state.store.revision > revision:
        _record_applied_write(key)
    return result


def _observe_idempotent_writes(
    write: Method, state: Any, client: str, writes: Iterable[OnceForClient], *args: Any
) -> Any:
    writes, same = tee(writes)
    results = write(state, client, writes, *args)
    for result, each in zip(results, same, strict=False):
        if not isinstance(result, RejectedResult):
            _record_applied_write(NumberedKey(each.client, each.seq, each.low))
    return results


def _record_applied_write(key: NumberedKey) -> None:
    if isinstance(loop := running_loop(), HostLoop):
        get_run(loop).outcomes.record_applied(key)


async def _observe_worker_function(loop: ProgramLoop, method: Method, function: Method) -> Any:
    """Runs a worker's function. A worker only logs its errors, but a failed assertion must fail the test."""
    error = await method(function)
    if isinstance(error, AssertionError):
        get_run(loop).report_exception(loop.name, error)
    return error


async def _observe_lock_acquire(loop: ProgramLoop, method: Method, held: BaseLock, **options: Any) -> int:
    loop.waiting_since_ms = get_run(loop).world.now_ms
    try:
        token: int = await method(held, **options)
    except RaftkvError as error:
        loop.record_step(f"doesn't get {held}{format_error(error)}")
        raise
    finally:
        loop.waiting_since_ms = float("inf")
    loop.held_locks += 1
    get_run(loop).leases[held.lease] = loop.name, str(held)
    loop.record_step(f"gets {held}, fencing token {token}")

    # NB: Don't await here. The task could be cancelled although it has got the lock.
    get_run(loop).faults.trigger("holding", loop)
    return token


async def _observe_lock_release(loop: ProgramLoop, method: Method, held: BaseLock, **options: Any) -> None:
    if held._fencing_token is None:
        await method(held, **options)
        return
    run = get_run(loop)
    lease = held.lease
    is_lost = held.lost
    loop.held_locks -= 1
    loop.record_step(f"notices that it has lost {held}" if is_lost else f"releases {held}")
    if not is_lost and (holder := run.leases.pop(lease, None)):
        # If the lease still exists by then, the release hasn't arrived, and the story must say when the lease
        # ends.
        run.world.call_later(
            _RELEASE_MS, lambda: run.leases.update({lease: holder} if run.cluster.leases.get(lease) else {})
        )
    await method(held, **options)


async def _observe_lease_start(
    loop: ProgramLoop, method: Method, lease: AsyncKeptLease, **options: Any
) -> None:
    get_run(loop).faults.record_ttl(lease.ttl_s, is_renewed=True)
    await method(lease, **options)


async def _observe_partition_change(loop: ProgramLoop, method: Method, /, *args: Any, **options: Any) -> Any:
    change = await method(*args, **options)
    if change is not None:
        for verb, numbers in (("gets", change.gained), ("gives up", change.lost)):
            if numbers:
                loop.record_step(f"{verb} the partitions {short_repr(sorted(numbers))}")
        get_run(loop).faults.trigger("holding", loop)
    return change
