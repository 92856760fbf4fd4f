"""Run the harness's nodes in memory and in virtual time, so that timeouts are deterministic."""

from tests.support.cluster.memory_process import processes_in_memory  # noqa: F401
from tests.support.cluster.operator import start_cluster  # noqa: F401
from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
