"""Checks of the functions that programs pass to a client, such as job handlers and listeners.

Calling a generator function or a coroutine function runs none of its body, and raises nothing. That must not
count as a success. So a function is checked when it is passed in, where the mistake is easiest to see, and so
is each result, because a decorator or a lambda can hide what kind of function it calls.
"""

import inspect
from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from raftkv.base.signatures import get_signature

_REMOVE_YIELD = "Remove the yield, or pass a function that iterates over the generator"


def accepts_argument_count(function: Callable[..., object], count: int) -> bool:
    """Return whether ``function`` can be called with ``count`` positional arguments."""
    dummy_arguments = [None] * count
    try:
        get_signature(function).bind(*dummy_arguments)
    except TypeError:
        return False
    return True


def check_handler(function: Callable[..., object], *parameters: str, is_blocking: bool) -> None:
    """Raise ``TypeError`` unless a client can run ``function`` with one argument per name in ``parameters``.

    ``is_blocking`` means that the function is for the blocking ``Client``, so it must not be async. Without
    this check, a mistake would only surface when this process becomes the leader, possibly months later.
    """
    reject_generator_function(function)
    expected = f"{'' if is_blocking else 'async '}def work({', '.join(parameters)})"
    if is_blocking and inspect.iscoroutinefunction(function):
        raise TypeError(f"Client needs a function like {expected}. For a coroutine function, use AsyncClient")
    try:
        get_signature(function).bind(*parameters)
    except TypeError as error:
        raise TypeError(
            f"expected a function like {expected}, got {function!r}, for which that call fails: {error}"
        ) from None


def check_listener(name: str, function: Callable[..., object] | None) -> None:
    """Raise ``TypeError`` unless the argument ``name``, which isn't awaited, is a plain function or None."""
    if function is None:
        return
    if not callable(function):
        raise TypeError(f"{name} must be a function, got {function!r}")
    if inspect.iscoroutinefunction(function):
        raise TypeError(f"{name} must be synchronous, not a coroutine function: let it create a task instead")
    reject_generator_function(function)


def reject_generator_function(function: Callable[..., object]) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function!r} contains a yield, so calling it would run none of it. {_REMOVE_YIELD}")


def reject_unrun(result: object) -> None:
    """Raise ``TypeError`` if a function's result is a coroutine or a generator, which nobody would run."""
    if isinstance(result, CoroutineType):
        result.close()
        raise TypeError(
            f"the function has returned a coroutine, {result.__qualname__}, which hasn't run. Await it, "
            "and use AsyncClient"
        )
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        raise TypeError(
            f"the function has returned a generator, {result.__qualname__}, which hasn't run. {_REMOVE_YIELD}"
        )


def reject_unrun_transaction(result: object, transaction: object) -> None:
    """Like ``reject_unrun``, but allow a generator expression that doesn't use the transaction.

    The caller of ``transact`` gets the result, and can still iterate over that.
    """
    is_harmless = (
        isinstance(result, GeneratorType)
        and result.__name__ == "<genexpr>"
        and not any(local is transaction for local in inspect.getgeneratorlocals(result).values())
    )
    if not is_harmless:
        reject_unrun(result)
