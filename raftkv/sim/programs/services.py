"""The user's fakes of other services, behind the simulated network.

A service has an event loop of its own. So a request that was sent is executed even if its process dies.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.errors import Outcome, RaftkvError
from raftkv.sim.loop import settle
from raftkv.sim.programs.host import ProgramLoop
from raftkv.sim.programs.words import call_text, error_text, short
from raftkv.sim.story import Step

if TYPE_CHECKING:
    from raftkv.sim.programs.run import Run


class ServiceError(RaftkvError, ConnectionError):
    """A simulated service didn't respond. It may have executed the call. A process that doesn't catch this
    crashes, and is restarted.
    """

    code, title = "service_error", "A simulated service didn't respond"


class Service:
    """Has the attributes of its fake. Calls of methods go over the network, and must be awaited."""

    def __init__(self, run: Run, name: str, fake: object) -> None:
        vars(self).update(_run=run, _loop=run.new_loop(name), __wrapped__=fake)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__wrapped__, name, value)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.__wrapped__, name)
        return partial(_call, self._run, self._loop, name, found) if inspect.isroutine(found) else found


async def _call(
    run: Run, service: ProgramLoop, name: str, method: Callable[..., Any], /, *args: Any, **options: Any
) -> Any:
    caller, world = asyncio.get_running_loop(), run.world
    assert isinstance(caller, ProgramLoop)
    await run.faults.step(caller)
    text, response = f"{service.name}.{call_text(name, args, options)}", caller.create_future()
    fault, late_ms = run.faults.of_request(caller)
    lost = ServiceError(f"no response to {text}: it may have been executed", outcome=Outcome.UNKNOWN)

    def respond(result: object, error: BaseException | None) -> None:
        delay_ms = run.sockets.delay_ms(service.name, caller.name)
        world.after(delay_ms, partial(caller.post, settle, response, result, error))

    async def execute() -> None:
        result, error = None, None
        try:
            result = method(*args, **options)
            result = await result if inspect.isawaitable(result) else result
        except Exception as raised:
            error = raised
            if isinstance(error, AssertionError):  # even if the caller never learns of it
                run.raised(service.name, error)
        outcome = error_text(error) if error else "" if result is None else f" → {short(result)}"
        told = f"{caller.name} calls {text}{outcome}"
        world.steps.append(Step(round(world.now_ms), caller.name, told, others={service.name: None}))
        if fault == "lose_response":
            world.tell(service.name, f"responds to {caller.name}, but the response is lost")
            error = lost
        respond(result, error)

    if fault == "lose_request":
        world.tell(caller.name, f"calls {text}, but the request is lost")
        respond(None, lost)
    else:
        if late_ms:
            world.tell(caller.name, f"sends {text}, which is delayed by {late_ms / 1000:.1f} s")
        delay_ms = late_ms + run.sockets.delay_ms(caller.name, service.name)
        run.busy_until_ms = max(run.busy_until_ms, world.now_ms + delay_ms + 1)
        world.after(delay_ms, lambda: service.post(service.create_task, execute()))
    result = await response
    await run.faults.step(caller)
    return result
