"""A counter for code that can't use a lock."""


class AtomicCounter:
    """A small, non-negative, lock-free counter.

    A counter that starts at 1 decides a race: only the first ``try_decrement`` succeeds. The value is stored
    as a list's length, because ``append`` and ``pop`` are atomic and ``+= 1`` isn't. A lock would be unsafe:

    - A signal handler or finalizer can run while its thread holds the lock. It would deadlock or, with a
      reentrant lock, interleave with the update.
    - A forked child inherits locks that other threads hold, and nothing releases them.
    - gevent may replace the lock classes at any time.
    """

    __slots__ = ("_units",)

    def __init__(self, value: int = 0) -> None:
        self._units = [None] * value

    @property
    def value(self) -> int:
        return len(self._units)

    def increment(self) -> None:
        self._units.append(None)

    def try_decrement(self) -> bool:
        """Subtract 1 and return True, or return False if the counter is 0."""
        try:
            self._units.pop()
        except IndexError:
            return False
        return True

    def reset(self) -> None:
        """Set the counter to 0."""
        self._units.clear()
