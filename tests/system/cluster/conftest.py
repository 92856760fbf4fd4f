"""A test that needs a leader to stay, or a timeout not to run out, belongs in tests/unit/cluster."""

from tests.support.patience import patient_nodes  # noqa: F401
