"""The guess that the keys which a function puts without reading them are new.

A put keeps the TTL and content type of an existing key, which takes a read. Most such keys are new, so the
first commit skips that read, and requires them to be absent. A wrong guess wastes a write to the log. So only
small values are sent on a guess, and each client remembers the functions for which one was wrong.
"""

import inspect
from collections.abc import Callable
from functools import partial

# The size of all values in the commit.
MAX_GUESS_BYTES = 16 << 10


def identify_function(function: Callable[..., object]) -> object:
    """Return the function's code, or the class of a callable object.

    Closures, lambdas, partials and bound methods are often created for each call, but their code isn't. It
    also holds none of the application's data.
    """
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    return getattr(function, "__code__", type(function))
