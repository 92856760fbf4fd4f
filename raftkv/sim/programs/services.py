"""Puts the user's fakes of external services, such as databases, behind the simulated network.

Each service has its own event loop, so a request in transit is executed even if the calling process dies.
"""

import asyncio
import copy
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from raftkv.errors import Outcome, RaftkvError
from raftkv.server.host.worker import resolve_future
from raftkv.sim.programs.formatting import format_call, format_error_suffix, short_repr
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.run import get_program_run
from raftkv.sim.world.story import StoryEvent


class ServiceError(RaftkvError, ConnectionError):
    """A simulated service didn't respond.

    It may have executed the call. If uncaught, this error crashes the process, which is then restarted.
    """

    code = "service_error"
    title = "A simulated service didn't respond"


class ServiceProxy:
    """A proxy for a fake service. Method calls go over the simulated network, and must be awaited."""

    def __init__(self, loop: ProgramLoop, path: str, fake: object) -> None:
        """Wrap ``fake``. ``path`` is its dotted name in the run's timeline, such as ``db.users.insert``."""
        # Bypass ``__setattr__``, which forwards to the fake.
        vars(self).update(_service_loop=loop, _service_path=path, __wrapped__=fake)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__wrapped__, name, value)

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.__wrapped__, name)
        if inspect.isroutine(attribute) or _has_async_methods(attribute):
            return ServiceProxy(self._service_loop, f"{self._service_path}.{name}", attribute)
        return attribute

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        loop = self._service_loop
        path = self._service_path
        # A synchronous ``sim.always`` or ``sim.eventually`` check can't await, so it bypasses the network.
        if get_program_run(loop).conditions.is_calling_condition:
            return _finish_call_without_suspending(path, self.__wrapped__(*args, **kwargs))
        coroutine: Any = _call_service(
            loop, path, self.__wrapped__, _copy_payload(args), _copy_payload(kwargs)
        )

        # Python shows this name in its warning if the coroutine is never awaited.
        coroutine.__qualname__ = path
        return coroutine

    def __deepcopy__(self, memo: object) -> ServiceProxy:
        return self


def _has_async_methods(value: object) -> bool:
    """Return whether ``value`` has async methods.

    Such an object is treated as part of the service, like a table or a connection, rather than as data.
    """
    return any(
        inspect.iscoroutinefunction(attribute)
        for cls in type(value).__mro__
        for attribute in vars(cls).values()
    )


def _copy_payload(value: Any) -> Any:
    """Copy ``value``, as a network would, except for callables, service objects and uncopyable values.

    Without the copy, processes would share row objects with their database, which would hide lost updates.
    """
    if type(value) in (tuple, list):
        return type(value)(map(_copy_payload, value))
    if type(value) is dict:
        return {key: _copy_payload(item) for key, item in value.items()}
    if callable(value) or _has_async_methods(value):
        return value
    try:
        return copy.deepcopy(value)
    # Some values can't be copied, such as cursors.
    except TypeError:
        return value


def _finish_call_without_suspending(path: str, result: Any) -> Any:
    """Return a call's result for a synchronous check. Raise TypeError if the call would suspend."""
    if not inspect.iscoroutine(result):
        return result
    try:
        result.send(None)
    except StopIteration as stop:
        return stop.value
    result.close()
    raise TypeError(f"{path}() waits, but this check can't: read an attribute of the service instead")


async def _call_service(
    service_loop: ProgramLoop,
    path: str,
    method: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Any:
    """Call ``method`` on the service's loop, with simulated delays and lost requests or responses."""
    run = get_program_run(service_loop)
    caller_loop = asyncio.get_running_loop()
    world = run.world
    assert isinstance(caller_loop, ProgramLoop)
    # Allow a fault to hit the caller here, and again after the response.
    await run.faults.maybe_inject_fault_around_request(caller_loop)
    call_text = format_call(path, args, kwargs)
    response = caller_loop.create_future()
    fault_kind, extra_delay_ms = run.faults.draw_request_fault(caller_loop)
    no_response_error = ServiceError(
        f"no response to {call_text}: it may have been executed", outcome=Outcome.UNKNOWN
    )

    def respond(result: object, error: BaseException | None) -> None:
        delay_ms = run.sockets.draw_delay_ms(service_loop.name, caller_loop.name)
        world.call_later(
            delay_ms, partial(caller_loop.post_external_callback, resolve_future, response, result, error)
        )

    async def execute() -> None:
        """Run the method on the service's loop, add the call to the timeline, and respond."""
        result = None
        error = None
        try:
            result = method(*args, **kwargs)
            if inspect.isawaitable(result):
                result = await result
        except Exception as raised:
            error = raised

            # A failed assertion fails the test even if the caller never receives the error.
            if isinstance(error, AssertionError):
                run.fail_with_exception(service_loop.name, error)
        _add_call_to_timeline(caller_loop, service_loop.name, call_text, result, error)
        if fault_kind == "lose_response":
            world.record_timeline_event(
                service_loop.name, f"responds to {caller_loop.name}, but the response is lost"
            )
            error = no_response_error
        run.pending_service_call_count -= 1
        if _has_async_methods(result):
            respond(ServiceProxy(service_loop, f"{path}()", result), error)
        else:
            respond(_copy_payload(result), error)

    if fault_kind == "lose_request":
        world.record_timeline_event(caller_loop.name, f"calls {call_text}, but the request is lost")
        respond(None, no_response_error)
    else:
        if extra_delay_ms:
            world.record_timeline_event(
                caller_loop.name, f"sends {call_text}, which is delayed by {extra_delay_ms / 1000:.1f} s"
            )
        delay_ms = extra_delay_ms + run.sockets.draw_delay_ms(caller_loop.name, service_loop.name)
        run.pending_service_call_count += 1
        world.call_later(
            delay_ms, lambda: service_loop.post_external_callback(service_loop.create_task, execute())
        )
    result = await response
    await run.faults.maybe_inject_fault_around_request(caller_loop)
    return result


def _add_call_to_timeline(
    caller_loop: ProgramLoop, service_name: str, call_text: str, result: object, error: Exception | None
) -> None:
    """Record an executed call as an event that involves both the caller and the service."""
    if error:
        result_text = format_error_suffix(error)
    elif result is None:
        result_text = ""
    else:
        result_text = f" → {short_repr(result)}"
    line = f"{caller_loop.name} calls {call_text}{result_text}"
    world = caller_loop.run.world
    world.append_to_timeline(
        StoryEvent(round(world.now_ms), caller_loop.name, line, others={service_name: None})
    )
