"""How many seeds and generated examples the tests try: one setting for all of them.

``RAFTKV_TEST_SCALE`` multiplies the number that each test names: ``0.25`` before a commit
(``scripts/test``), ``1`` with ``--deep`` and ``--system``, or ``50`` for a long search.
Up to 1, every run tries the same examples. Above, hypothesis draws new ones in every run, and prints how to
reproduce a failure.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import pytest
from _pytest.mark.structures import ParameterSet
from hypothesis import HealthCheck, settings

SCALE = float(os.environ.get("RAFTKV_TEST_SCALE", "1"))


def scaled(count: int) -> int:
    """``count`` times the scale, at least 1."""
    return max(1, round(count * SCALE))


# No health check and no deadline may depend on how fast this machine is, or how busy.
settings.register_profile(
    "raftkv",
    max_examples=scaled(100),
    deadline=None,
    derandomize=SCALE <= 1,
    database=None,
    print_blob=True,
    suppress_health_check=[
        HealthCheck.too_slow,
        HealthCheck.filter_too_much,
        HealthCheck.data_too_large,
        HealthCheck.large_base_example,
        HealthCheck.function_scoped_fixture,
    ],
)
settings.load_profile("raftkv")


def examples(count: int, **options: Any) -> settings:
    """Settings for a hypothesis test that tries ``count`` examples at scale 1. ``options``: further ones."""
    return settings(max_examples=scaled(count), **options)


def spread(cases: Iterable[object], every: int) -> list[ParameterSet]:
    """For ``parametrize``: every ``every``-th of these cases runs always, the others only in depth."""
    return spread_rows([(case,) for case in cases], every)


def spread_rows(rows: Iterable[Iterable[object]], every: int) -> list[ParameterSet]:
    """As ``spread``, for cases of several parameters."""
    return [
        pytest.param(*row, marks=() if number % every == 0 else pytest.mark.deep)
        for number, row in enumerate(rows)
    ]
