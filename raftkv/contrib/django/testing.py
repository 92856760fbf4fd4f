"""The test runner for ``manage.py test``. See "Tests" in docs/guide/django.md."""

import atexit
import os
from contextlib import ExitStack
from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite

from raftkv.contrib.django.conf import TEST_WORKER_VARIABLE, current_client
from raftkv.testing import LocalCluster
from raftkv.testing.isolation import isolate_clients


def _init_worker_with_own_namespace(*args: Any, **kwargs: Any) -> None:
    os.environ[TEST_WORKER_VARIABLE] = str(os.getpid())
    ParallelTestSuite.init_worker(*args, **kwargs)


class _NamespacedParallelSuite(ParallelTestSuite):
    init_worker = _init_worker_with_own_namespace


class TestRunner(DiscoverRunner):
    """A test runner that starts a temporary node and blocks requests to real clusters, even in subprocesses.

    With ``--parallel``, each process has its own namespace on that node. If the node can't start, for example
    without the ``server`` extra, setup raises ``RuntimeError`` with the node's log, and no test runs.
    """

    parallel_test_suite = _NamespacedParallelSuite

    def setup_test_environment(self, **kwargs: Any) -> None:
        with ExitStack() as stack:
            cluster = stack.enter_context(LocalCluster(1))
            stack.enter_context(isolate_clients(cluster.endpoints, dict(os.environ)))
            stack.enter_context(current_client())
            super().setup_test_environment(**kwargs)
            self._raftkv_cleanup = stack.pop_all()

        # Django skips the teardown if test discovery or a migration fails.
        atexit.register(self._raftkv_cleanup.close)

    def teardown_test_environment(self, **kwargs: Any) -> None:
        with self._raftkv_cleanup:
            super().teardown_test_environment(**kwargs)
