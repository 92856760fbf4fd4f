"""A single setting that scales the number of seeds and generated examples in all tests.

``RAFTKV_TEST_SCALE`` multiplies each test's base count: ``0.25`` before a commit (``scripts/test``), ``1``
with ``--deep`` and ``--system``, or ``50`` for a long search. Up to 1, every run tries the same examples.
Above 1, Hypothesis draws new examples in every run, and prints how to reproduce a failure.
"""

import os
from collections.abc import Iterable
from typing import Any

import pytest
from _pytest.mark.structures import ParameterSet
from hypothesis import HealthCheck, settings

SCALE = float(os.environ.get("RAFTKV_TEST_SCALE", "1"))


def scaled(count: int) -> int:
    """Return ``count`` times the scale, but at least 1."""
    return max(1, round(count * SCALE))


# Health checks and deadlines must not depend on the machine's speed or load.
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
    """Return Hypothesis settings for ``count`` examples at scale 1, plus any other ``options``."""
    return settings(max_examples=scaled(count), **options)


def sample_cases(cases: Iterable[object], every: int) -> list[ParameterSet]:
    """Build ``parametrize`` values. One in ``every`` cases always runs; the rest are marked ``deep``."""
    return sample_case_rows([(case,) for case in cases], every)


def sample_case_rows(rows: Iterable[Iterable[object]], every: int) -> list[ParameterSet]:
    """Do the same as ``sample_cases`` for cases with several parameters."""
    return [
        pytest.param(*row, marks=() if number % every == 0 else pytest.mark.deep)
        for number, row in enumerate(rows)
    ]
