"""The harness's nodes run in memory here, so that their timeouts only run out when a test wants that."""

from tests.support.cluster.memory_process import processes_in_memory  # noqa: F401
from tests.support.server.in_memory import nodes_in_memory  # noqa: F401
