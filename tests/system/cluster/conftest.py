"""Tests that need a stable leader, or a timeout not to expire, belong in tests/unit/cluster."""

from tests.support.patience import patient_nodes  # noqa: F401
