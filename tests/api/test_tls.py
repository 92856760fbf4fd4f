"""What clients are promised holds with TLS, too: the same tests, over encrypted connections."""

from __future__ import annotations

import pytest

from tests.api.node import RestNode
from tests.api.test_always_answered import *  # noqa: F403
from tests.api.test_clients import *  # noqa: F403
from tests.api.test_connections import *  # noqa: F403
from tests.api.test_drain import *  # noqa: F403
from tests.api.test_drain import _patience  # noqa: F401
from tests.certificates import certificates


@pytest.fixture(autouse=True)
def _with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestNode, "certificates", certificates())
