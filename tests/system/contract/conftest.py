"""Promises aren't in test files, but their assertions should explain themselves, too."""

import pytest

pytest.register_assert_rewrite(
    *(
        f"tests.system.contract.{name}"
        for name in ("guarantees", "recipes", "security", "unsupported", "workloads")
    )
)
