"""Running blocking calls concurrently in daemon threads."""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread


def run_in_daemon_thread[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
    """Call ``function`` in a daemon thread which, unlike an executor's, doesn't delay exit after Ctrl-C."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(function(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future
