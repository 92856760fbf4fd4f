"""Enable pytest's assertion rewriting for the contract checks, which aren't in test files."""

import pytest

pytest.register_assert_rewrite(
    *(
        f"tests.system.contract.{name}"
        for name in ("guarantees", "recipes", "security", "unsupported", "workloads")
    )
)
