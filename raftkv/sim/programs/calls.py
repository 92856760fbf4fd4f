"""Instruments the client library, to record the calls of the user's code under test and to trigger faults.

Calls are recorded in the run's human-readable timeline, and in a history that the user can check for
linearizability. The nodes' state machine is observed too, to detect a write that is applied although the
client has reported otherwise.

Recipes need no observers of their own. All their requests pass through ``RequestExecutor.call``, where faults
are triggered by default, so a new recipe or method can't be forgotten.

Each ``_observe_...`` function receives the original function and its arguments, and must call it.
"""

import asyncio
import inspect
import json
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, partial, wraps
from itertools import tee
from typing import Any

from raftkv.client.async_client import AsyncClient
from raftkv.client.calls.leases import AsyncKeptLease
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.http.retries import RetryingCall
from raftkv.client.locks.lock import BaseLock
from raftkv.client.recipes import lifecycle
from raftkv.client.recipes.partitions import AsyncPartitions
from raftkv.client.requests import Request
from raftkv.client.transact import reads, transaction
from raftkv.client.transact.builder import AsyncTxnBuilder
from raftkv.errors import Outcome, RaftkvError
from raftkv.protocol.numbered_keys import SequencedKey, parse_sequenced_key
from raftkv.sim.programs.faults import ProgramWrite
from raftkv.sim.programs.formatting import format_call, format_error_suffix, format_result_suffix, short_repr
from raftkv.sim.programs.host import HostLoop, ProgramLoop
from raftkv.sim.programs.run import get_program_run
from raftkv.sim.programs.sandbox import patch
from raftkv.sim.world.internals import get_running_loop_or_none
from raftkv.state_machine.commands.commands import SequencedCommand
from raftkv.state_machine.commands.results import RejectedResult
from raftkv.state_machine.engine import machine
from raftkv.state_machine.store.slices import Sliced

Method = Callable[..., Any]

# The time within which a lock release normally reaches the cluster.
_LOCK_RELEASE_DELAY_MS = 100.0

# The ``waiting_for_lock_since_ms`` of a process that isn't waiting for a lock.
_NOT_WAITING = float("inf")

# The trigger for faults that are aimed at a process while it holds a lock.
_HOLDING_LOCK_TRIGGER = "holding"

# These methods aren't recorded as calls, because they aren't single requests for the store's data.
_IGNORED_METHODS = {
    "close",
    "transact",
    "update",
    "partition_table",
    "status",
    "cluster",
    "ready",
    "transfer",
    "take_snapshot",
    "members",
    "add_member",
    "replace_member",
    "promote_member",
    "remove_member",
    "move_member",
}
# These methods run a recipe, whose requests trigger faults individually.
_WORKER_METHODS = {"work", "schedule", "run_as_leader"}

# The gets and commits of ``transact`` and ``update`` are recorded as if the program had made them.
_TRANSACT_MODULES = {reads.__name__, transaction.__name__}

# Background lease requests are so frequent that they would draw most faults away from the program's steps.
_LEASES_PATH = "/v1/leases"
_QUEUES_PATH = "/v1/queues/"

# The task whose current call triggers faults as a whole. A flag would be inherited by background tasks.
_observed_task: ContextVar[object] = ContextVar("observed_task", default=None)
_cached_signature = cache(inspect.signature)


@contextmanager
def observe_client_calls() -> Iterator[None]:
    """Install the observers for the duration of the block.

    Methods are patched on their classes, so that clients which a program creates itself are observed too.
    """
    client_observers: list[tuple[object, str, Method]] = [
        # Workers call the user's function through ``_capture_error``.
        (lifecycle, "_capture_error", _observe_worker_function),
        (BaseLock, "acquire", _observe_lock_acquire),
        (BaseLock, "release", _observe_lock_release),
        (AsyncKeptLease, "start", _observe_lease_start),
        (AsyncPartitions, "changed", _observe_partition_rebalance),
        (RequestExecutor, "call", _observe_recipe_request),
        (RetryingCall, "run", _observe_retrying_call),
    ]
    for cls in (AsyncClient, AsyncTxnBuilder):
        methods = [name for name, member in vars(cls).items() if inspect.iscoroutinefunction(member)]
        client_observers += [
            (cls, name, _observe_request)
            for name in methods
            if not name.startswith("_") and name not in _IGNORED_METHODS
        ]
    node_observers: dict[str, Method] = {
        "execute_once": _observe_idempotent_command,
        "bulk_execute_sequenced_writes": _observe_bulk_writes,
    }
    with ExitStack() as stack:
        for owner, name, observer in client_observers:
            patch(stack, owner, name, _wrap_with_observer(getattr(owner, name), observer))
        patch(stack, lifecycle, "stop_on_sigterm", _stop_on_simulated_sigterm)
        for name, observer in node_observers.items():
            patch(stack, machine, name, partial(observer, getattr(machine, name)))
        yield


def _stop_on_simulated_sigterm(_: object, stop: Callable[[], None]) -> AbstractContextManager[None]:
    loop = get_running_loop_or_none()
    return loop.sigterm.register_stop_callback(stop) if isinstance(loop, ProgramLoop) else nullcontext()


def _wrap_with_observer(method: Method, observer: Method) -> Method:
    """Wrap ``method`` so that calls from simulated programs go through ``observer``.

    Requests that the client library makes internally bypass ``_observe_request``.
    """

    @wraps(method)
    def wrapper(*args: Any, **options: Any) -> Any:
        loop = get_running_loop_or_none()
        caller_module = str(sys._getframe(1).f_globals.get("__name__"))
        is_from_library = (
            caller_module.startswith("raftkv.client.") and caller_module not in _TRANSACT_MODULES
        )
        is_internal_request = observer is _observe_request and is_from_library
        if not isinstance(loop, ProgramLoop) or is_internal_request:
            return method(*args, **options)
        coroutine = observer(loop, method, *args, **options)

        # Python shows this name in its warning if the coroutine is never awaited.
        coroutine.__qualname__ = method.__qualname__
        return coroutine

    return wrapper


async def _observe_request(
    process_loop: ProgramLoop, original: Method, client_or_builder: Any, /, *args: Any, **options: Any
) -> Any:
    """Record a request and its result. A fault may be injected before it is sent and after it succeeds."""
    run = get_program_run(process_loop)
    method_name = original.__name__

    # A batch's operations may be an iterator. Convert them to a list, because they are also recorded.
    if method_name == "batch":
        operations = args[0] if args else options.pop("operations", ())
        args = (list(operations), *args[1:])
    await run.faults.maybe_inject_fault_around_request(process_loop)
    request_coroutine = original(client_or_builder, *args, **options)
    arguments = _cached_signature(original).bind(client_or_builder, *args, **options).arguments
    # A builder holds its transaction, so record that as if it were an argument.
    if isinstance(client_or_builder, AsyncTxnBuilder):
        arguments["txn"] = client_or_builder.txn
        args = (client_or_builder.txn,)
    call_text = format_call(method_name, args, options)
    recorded_call = run.history.record_call(process_loop.name, method_name, arguments)
    # The TTLs that the program uses determine how long faults must last to expire them.
    run.faults.record_ttl(arguments.get("ttl"))

    # A method counts as a write if it takes an idempotency key, or is ``delete_prefix``, which takes none.
    is_write = "idempotency_key" in _cached_signature(original).parameters or method_name == "delete_prefix"
    if is_write:
        run.writes_in_flight[recorded_call] = ProgramWrite(process_loop, call_text)
    try:
        with nullcontext() if method_name in _WORKER_METHODS else _treat_as_one_step():
            result = await request_coroutine
    except BaseException as error:
        run.history.record_result(recorded_call, error)
        process_loop.add_to_timeline(f"calls {call_text}{format_error_suffix(error)}")
        raise
    finally:
        run.writes_in_flight.pop(recorded_call, None)
    run.history.record_result(recorded_call, result)
    process_loop.add_to_timeline(f"calls {call_text}{format_result_suffix(result)}")
    await run.faults.maybe_inject_fault_around_request(process_loop)
    return result


@contextmanager
def _treat_as_one_step() -> Iterator[None]:
    """Hide this task's requests from ``_observe_recipe_request``, because the caller triggers the faults."""
    previous_task = _observed_task.get()
    _observed_task.set(asyncio.current_task())
    try:
        yield
    finally:
        _observed_task.set(previous_task)


async def _observe_recipe_request(
    process_loop: ProgramLoop,
    original: Method,
    executor: RequestExecutor,
    request: Request,
    *args: Any,
    **options: Any,
) -> Any:
    """Allow faults before, during and after a request that no other observer covers. Record writes."""
    if _observed_task.get() is asyncio.current_task() or request.path.startswith(_LEASES_PATH):
        return await original(executor, request, *args, **options)
    run = get_program_run(process_loop)
    request_text = f"{request.method} {request.path}"
    is_write = request.is_write
    write_id = object()
    if request.path.startswith(_QUEUES_PATH) and request.body:
        run.history.record_attached_writes(json.loads(request.body).get("then", ()))
    await run.faults.maybe_inject_fault_around_request(process_loop)
    # An idle long poll would attract the faults that are aimed at other processes' commits.
    if is_write and not request.wait_s:
        run.writes_in_flight[write_id] = ProgramWrite(process_loop, request_text)
    try:
        response = await original(executor, request, *args, **options)
    except RaftkvError as error:
        if is_write:
            process_loop.add_to_timeline(f"sends {request_text}{format_error_suffix(error)}")
        raise
    finally:
        run.writes_in_flight.pop(write_id, None)
    if is_write:
        process_loop.add_to_timeline(f"sends {request_text}")
    await run.faults.maybe_inject_fault_around_request(process_loop)
    return response


async def _observe_retrying_call(process_loop: ProgramLoop, original: Method, call: RetryingCall[Any]) -> Any:
    """Record a write with a client-generated idempotency key if it is reported as not applied.

    Failed requests pass through ``RetryingCall.run``, including those that were sent over a WebSocket.
    """
    try:
        return await original(call)
    except RaftkvError as error:
        if error.outcome is Outcome.NOT_APPLIED:
            idempotency_key = parse_sequenced_key(call._request.idempotency_key or "")
            if idempotency_key:
                get_program_run(process_loop).outcome_checker.record_not_applied(
                    idempotency_key, process_loop.name, error
                )
        raise


def _observe_idempotent_command(
    original: Method, state: Any, idempotency_key: str | SequencedKey, *args: Any
) -> Sliced[Any]:
    """Execute a command on a node. Record its client-generated idempotency key if the store changed."""
    revision_before = state.store.revision
    result = yield from original(state, idempotency_key, *args)
    if isinstance(idempotency_key, SequencedKey) and state.store.revision > revision_before:
        _record_applied_write(idempotency_key)
    return result


def _observe_bulk_writes(
    original: Method, state: Any, client_id: str, writes: Iterable[SequencedCommand], *args: Any
) -> Any:
    """Execute writes through the state machine's bulk path, and record those that weren't rejected."""
    writes, writes_copy = tee(writes)
    results = original(state, client_id, writes, *args)
    # The bulk path may stop early, so there may be fewer results than writes.
    for result, write in zip(results, writes_copy, strict=False):
        if not isinstance(result, RejectedResult):
            _record_applied_write(SequencedKey(write.client, write.seq, write.oldest_pending_seq))
    return results


def _record_applied_write(idempotency_key: SequencedKey) -> None:
    if isinstance(loop := get_running_loop_or_none(), HostLoop):
        get_program_run(loop).outcome_checker.record_applied(idempotency_key)


async def _observe_worker_function(process_loop: ProgramLoop, original: Method, user_function: Method) -> Any:
    """Run a worker's function, and fail the test on a failed assertion, which the worker would only log."""
    error = await original(user_function)
    if isinstance(error, AssertionError):
        get_program_run(process_loop).fail_with_exception(process_loop.name, error)
    return error


async def _observe_lock_acquire(
    process_loop: ProgramLoop, original: Method, lock: BaseLock, **options: Any
) -> int:
    process_loop.waiting_for_lock_since_ms = get_program_run(process_loop).world.now_ms
    try:
        with _treat_as_one_step():
            token: int = await original(lock, **options)
    except RaftkvError as error:
        process_loop.add_to_timeline(f"doesn't get {lock}{format_error_suffix(error)}")
        raise
    finally:
        process_loop.waiting_for_lock_since_ms = _NOT_WAITING
    process_loop.held_lock_count += 1
    get_program_run(process_loop).lock_holders_by_lease[lock.lease] = process_loop.name, str(lock)
    process_loop.add_to_timeline(f"gets {lock}, fencing token {token}")

    # Don't await here, because the task could be cancelled after it has already acquired the lock.
    get_program_run(process_loop).faults.fire_trigger(_HOLDING_LOCK_TRIGGER, process_loop)
    return token


async def _observe_lock_release(
    process_loop: ProgramLoop, original: Method, lock: BaseLock, **options: Any
) -> None:
    # Without a fencing token, the lock isn't held, so there is nothing to record.
    if lock._fencing_token is None:
        await original(lock, **options)
        return
    run = get_program_run(process_loop)
    lease_id = lock.lease
    is_lost = lock.lost
    process_loop.held_lock_count -= 1
    process_loop.add_to_timeline(f"notices that it has lost {lock}" if is_lost else f"releases {lock}")
    if not is_lost and (holder := run.lock_holders_by_lease.pop(lease_id, None)):
        # If the lease still exists after the delay, the release hasn't reached the cluster. In that case,
        # track the lease again, so that the timeline shows when it ends.
        def track_lease_if_alive() -> None:
            if run.cluster.leases.get(lease_id):
                run.lock_holders_by_lease[lease_id] = holder

        run.world.call_later(_LOCK_RELEASE_DELAY_MS, track_lease_if_alive)
    await original(lock, **options)


async def _observe_lease_start(
    process_loop: ProgramLoop, original: Method, lease: AsyncKeptLease, **options: Any
) -> None:
    get_program_run(process_loop).faults.record_ttl(lease.ttl_s, is_renewed=True)
    await original(lease, **options)


async def _observe_partition_rebalance(
    process_loop: ProgramLoop, original: Method, /, *args: Any, **options: Any
) -> Any:
    """Record the partitions that a process gains or loses, and expose it to the faults for lock holders."""
    change = await original(*args, **options)
    if change is not None:
        for verb, partitions in (("gets", change.gained), ("gives up", change.lost)):
            if partitions:
                process_loop.add_to_timeline(f"{verb} the partitions {short_repr(sorted(partitions))}")
        get_program_run(process_loop).faults.fire_trigger(_HOLDING_LOCK_TRIGGER, process_loop)
    return change
