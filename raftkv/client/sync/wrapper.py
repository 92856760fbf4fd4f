"""Turns the methods of asynchronous objects into blocking methods, without repeating their signatures."""

from __future__ import annotations

import functools
import inspect
import os
import re
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, get_origin, overload

from raftkv.client.sync.runner import CoroutineRunner

P = ParamSpec("P")
T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
A_co = TypeVar("A_co", covariant=True)


class BlockingWrapper(Generic[A_co]):
    """The blocking version of an asynchronous object.

    Once it is started, it belongs to its process. In a forked child, its methods raise ``_fork_error_type``.
    """

    _fork_error_type: type[Exception] = RuntimeError

    def __init__(self, runner: CoroutineRunner, inner: A_co) -> None:
        self._runner = runner
        self._inner_unchecked = inner
        self._owner_pid: int | None = None

    @property
    def _inner(self) -> A_co:
        """The asynchronous object. Use ``_inner_unchecked`` only for what is also safe in a forked child."""
        self._check_not_forked()
        return self._inner_unchecked

    @property
    def _belongs_to_parent(self) -> bool:
        return self._owner_pid is not None and self._owner_pid != os.getpid()

    def _bind_to_process(self) -> None:
        self._check_not_forked()
        self._owner_pid = os.getpid()

    def _check_not_forked(self) -> None:
        if self._belongs_to_parent:
            raise self._fork_error_type(
                f"this {type(self).__name__} belongs to process {self._owner_pid}, the parent of this "
                "one: create a new one here"
            )


class BlockingContextWrapper(BlockingWrapper[A_co]):
    """The blocking version of an asynchronous context manager."""

    def __enter__(self) -> Self:
        self._bind_to_process()
        inner: Any = self._inner
        self._runner.run(inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # The parent process ends the object. A child only learns that it never held the lock or lease.
        if self._belongs_to_parent and (error is not None or self._fork_error_type is RuntimeError):
            return
        inner: Any = self._inner
        self._runner.run(inner.__aexit__(kind, error, trace))


@overload
def make_blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]], *, starts: bool = False
) -> Callable[Concatenate[BlockingWrapper[A], P], T]: ...
@overload
def make_blocking(
    method: Callable[Concatenate[A, P], T],
) -> Callable[Concatenate[BlockingWrapper[A], P], T]: ...
@overload
def make_blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]], convert: Callable[[CoroutineRunner, T], B]
) -> Callable[Concatenate[BlockingWrapper[A], P], B]: ...
@overload
def make_blocking(
    method: Callable[Concatenate[A, P], T], convert: Callable[[CoroutineRunner, T], B]
) -> Callable[Concatenate[BlockingWrapper[A], P], B]: ...
def make_blocking(
    method: Callable[..., Any],
    convert: Callable[[CoroutineRunner, Any], Any] | None = None,
    *,
    starts: bool = False,
) -> Callable[..., Any]:
    """Create a method of a ``BlockingWrapper`` that has the parameters and the docstring of ``method``.

    Args:
        method: A method of the wrapped object. If it is a coroutine function, the new method waits for it.
        convert: Turns the result into its blocking version, such as an ``AsyncLock`` into a ``Lock``.
        starts: Whether a call starts the object, so that it belongs to the calling process.
    """
    is_coroutine = inspect.iscoroutinefunction(method)

    @functools.wraps(method)
    def call(self: BlockingWrapper[Any], /, *args: Any, **kwargs: Any) -> Any:
        if starts:
            self._bind_to_process()
        try:
            result = method(self._inner, *args, **kwargs)
        except TypeError as error:
            # Python's message about wrong arguments names the asynchronous class, which the caller never saw.
            inner = f"{method.__qualname__}()"
            outer = f"{type(self).__name__}.{method.__name__}()"
            if str(error).startswith(inner):
                error.args = (outer + str(error).removeprefix(inner),)
            raise
        if is_coroutine:
            result = self._runner.run(result)
        return result if convert is None else convert(self._runner, result)

    if convert is not None:
        vars(call)["__signature__"] = _build_blocking_signature(method, get_origin(convert) or convert)
    return call


def _build_blocking_signature(method: Callable[..., Any], convert: object) -> inspect.Signature:
    """Returns the signature that ``help`` and the reference show, with the blocking type of the result."""
    signature = inspect.signature(method)
    name = convert.__name__ if isinstance(convert, type) else r"\1"
    return signature.replace(return_annotation=re.sub(r"Async(\w+)", name, signature.return_annotation))
