"""Hypothesis strategies for valid and invalid commands."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgpack
from hypothesis import reject
from hypothesis import strategies as st

from raftkv.errors import FatalNodeError

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=4)
    | st.binary(max_size=4)
    | st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=3))
    | st.sampled_from([0, 1, 2, 3, 4, 5, True, 1.0, "n1", b"k"])
)


VALUES: st.SearchStrategy[Any] = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=2), inner, max_size=3),
    max_leaves=12,
)


# These commands are almost valid, so that they get past the first validation checks.
CONDITIONS = VALUES | st.tuples(st.sampled_from([0, 1, 2, 3, 4, 5, True]), st.lists(SCALARS, max_size=3))


COMMANDS = (
    VALUES
    | st.tuples(st.just(1), st.just(b"k") | VALUES, st.just(b"v") | VALUES, st.none() | VALUES, CONDITIONS)
    | st.tuples(st.just(2), st.just(b"k") | VALUES, CONDITIONS)
)


@contextmanager
def discard_unsupported_level() -> Iterator[None]:
    """Discard an example that happens to set an unsupported feature level, which stops the state machine."""
    try:
        yield
    except FatalNodeError as error:
        if "features of a newer release" in str(error):
            reject()
        raise
