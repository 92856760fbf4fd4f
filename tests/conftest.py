"""Options shared by all tests."""

from __future__ import annotations

import gc
import signal
from collections.abc import Iterator

import pytest

import tests.support.scale  # noqa: F401 # loads the profile of hypothesis
from raftkv.testing import LocalCluster

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell makes what it runs in the background ignore SIGINT, children included; some tests send one.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="renew the output in tests/unit/scripts and the examples in docs; read the diff before you commit it",
    )
    parser.addoption(
        "--configurations",
        metavar="PATTERN",
        help="run tests/system/contract in these configurations, such as 'moving-*-rest-new'; '*': in all",
    )
    parser.addoption("--promises", metavar="TEXT", default="", help="only those with TEXT in their name")


def pytest_configure() -> None:
    """Collecting the tests, and their reports, make many objects and little garbage."""
    gc.set_threshold(200_000)


def pytest_collection_finish() -> None:
    """Thousands of tests and their modules stay until the end: don't search them for garbage each time."""
    gc.freeze()
    gc.set_threshold(10_000)


@pytest.fixture(scope="module")
def raftkv_cluster() -> Iterator[LocalCluster]:
    """Instead of the plugin's, which would send heartbeats until the last test of each worker."""
    with LocalCluster(3) as cluster:
        yield cluster


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite"))
