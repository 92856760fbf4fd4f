"""The user's fakes of other services, behind the simulated network.

A service has an event loop of its own. So a request that was sent is executed even if its process dies.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from raftkv.errors import Outcome, RaftkvError
from raftkv.sim.programs.formatting import format_call, format_error, short_repr
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.run import get_run
from raftkv.sim.world.loop import resolve_future
from raftkv.sim.world.story import StoryStep


class ServiceError(RaftkvError, ConnectionError):
    """A simulated service didn't respond. It may have executed the call. A process that doesn't catch this
    crashes, and is restarted.
    """

    code = "service_error"
    title = "A simulated service didn't respond"


class ServiceProxy:
    """A stand-in with the attributes of a fake. Calls of its methods use the network, and must be awaited."""

    def __init__(self, loop: ProgramLoop, path: str, fake: object) -> None:
        """``path`` is the name in stories, such as ``db.users.insert``."""
        vars(self).update(_service_loop=loop, _service_path=path, __wrapped__=fake)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__wrapped__, name, value)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.__wrapped__, name)
        is_remote = inspect.isroutine(found) or _has_async_methods(found)
        return ServiceProxy(self._service_loop, f"{self._service_path}.{name}", found) if is_remote else found

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        loop = self._service_loop
        path = self._service_path
        if get_run(loop).conditions.is_checking:
            return _resolve_synchronously(path, self.__wrapped__(*args, **options))
        call: Any = _call_service(loop, path, self.__wrapped__, _copy_payload(args), _copy_payload(options))

        # Python shows this name in its warning if the coroutine is never awaited.
        call.__qualname__ = path
        return call

    def __deepcopy__(self, memo: object) -> ServiceProxy:
        return self


def _has_async_methods(value: object) -> bool:
    """Whether ``value`` has async methods.

    Then it is a part of the service, such as a table or a connection, and not data.
    """
    return any(
        inspect.iscoroutinefunction(each) for kind in type(value).__mro__ for each in vars(kind).values()
    )


def _copy_payload(value: Any) -> Any:
    """Copies ``value``, as a network would.

    If processes shared one row object with their database, they could never lose updates.
    """
    if type(value) in (tuple, list):
        return type(value)(map(_copy_payload, value))
    if type(value) is dict:
        return {key: _copy_payload(each) for key, each in value.items()}
    if callable(value) or _has_async_methods(value):
        return value
    try:
        return copy.deepcopy(value)
    # Some values can't be copied, such as cursors.
    except TypeError:
        return value


def _resolve_synchronously(path: str, result: Any) -> Any:
    """Returns the result of a call without waiting, for a check that can't await."""
    if not inspect.iscoroutine(result):
        return result
    try:
        result.send(None)
    except StopIteration as returned:
        return returned.value
    result.close()
    raise TypeError(f"{path}() waits, but this check can't: read an attribute of the service instead")


async def _call_service(
    service: ProgramLoop,
    path: str,
    method: Callable[..., Any],
    args: tuple[Any, ...],
    options: dict[str, Any],
) -> Any:
    run = get_run(service)
    caller = asyncio.get_running_loop()
    world = run.world
    assert isinstance(caller, ProgramLoop)
    await run.faults.on_process_step(caller)
    text = format_call(path, args, options)
    response = caller.create_future()
    fault, late_ms = run.faults.draw_request_fault(caller)
    lost = ServiceError(f"no response to {text}: it may have been executed", outcome=Outcome.UNKNOWN)

    def respond(result: object, error: BaseException | None) -> None:
        delay_ms = run.sockets.draw_delay_ms(service.name, caller.name)
        world.call_later(delay_ms, partial(caller.post_callback, resolve_future, response, result, error))

    async def execute() -> None:
        result = None
        error = None
        try:
            result = method(*args, **options)
            result = await result if inspect.isawaitable(result) else result
        except Exception as raised:
            error = raised

            # A failed assertion fails the test even if the caller never learns of it.
            if isinstance(error, AssertionError):
                run.report_exception(service.name, error)
        outcome = format_error(error) if error else "" if result is None else f" → {short_repr(result)}"
        line = f"{caller.name} calls {text}{outcome}"
        world.steps.append(StoryStep(round(world.now_ms), caller.name, line, others={service.name: None}))
        if fault == "lose_response":
            world.record_step(service.name, f"responds to {caller.name}, but the response is lost")
            error = lost
        run.service_calls -= 1
        respond(
            ServiceProxy(service, f"{path}()", result)
            if _has_async_methods(result)
            else _copy_payload(result),
            error,
        )

    if fault == "lose_request":
        world.record_step(caller.name, f"calls {text}, but the request is lost")
        respond(None, lost)
    else:
        if late_ms:
            world.record_step(caller.name, f"sends {text}, which is delayed by {late_ms / 1000:.1f} s")
        delay_ms = late_ms + run.sockets.draw_delay_ms(caller.name, service.name)
        run.service_calls += 1
        world.call_later(delay_ms, lambda: service.post_callback(service.create_task, execute()))
    result = await response
    await run.faults.on_process_step(caller)
    return result
