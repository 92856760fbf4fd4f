"""Tells a type checker which result each command has."""

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Protocol, cast, overload

from raftkv.state_machine.commands import commands, operations, results

type _Call[T] = Coroutine[Any, Any, T]


class Execute[**P](Protocol):
    """A bound ``execute`` method, whose other parameters are ``P``. A failure is raised, not returned."""

    @overload
    def __call__(
        self, command: operations.Put, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.PutResult]: ...
    @overload
    def __call__(
        self, command: operations.Delete | operations.DeleteRange, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.DeleteResult]: ...
    @overload
    def __call__(
        self, command: operations.Txn, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.TxnResult]: ...
    @overload
    def __call__(
        self, command: commands.BatchCommand, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.BatchResult]: ...
    @overload
    def __call__(
        self, command: commands.GrantLease | commands.KeepAlive, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.LeaseResult]: ...
    @overload
    def __call__(
        self, command: commands.RevokeLease, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.RevokeResult]: ...
    @overload
    def __call__(
        self, command: commands.Compact, *args: P.args, **kwargs: P.kwargs
    ) -> _Call[results.CompactResult]: ...
    # For example, the result of an ``EtcdEnvelope`` depends on its content.
    @overload
    def __call__(self, command: commands.RequestCommand, *args: P.args, **kwargs: P.kwargs) -> _Call[Any]: ...


def with_result_types[**P](
    method: Callable[Concatenate[Any, commands.RequestCommand, P], _Call[Any]],
) -> Execute[P]:
    """Decorate an ``execute`` method. This changes only its type."""
    return cast("Execute[P]", method)
